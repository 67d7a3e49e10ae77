# yaml-language-server: $schema=../../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: runner, labels: {app: runner}}
spec:
  addresses: [10.0.2.2]
---
# yaml-language-server: $schema=../../schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: runner}
spec:
  endpointSelector: {matchLabels: {app: runner}}
  set: ["4#inet#tour#runner"]
  allow:
    - matchName: en.wiki.test
    - matchPattern: "*.mirror.test"
