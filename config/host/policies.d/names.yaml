# The names that the programs of this machine may look up. A change applies when you save this file.
# yaml-language-server: $schema=../../schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: names}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  set: ["4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"]
  allow:
    - matchName: example.com
    - matchPattern: "*.wikipedia.org"
