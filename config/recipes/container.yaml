# The policy of "Restrict a container" in docs/sets.md. Its sets are in container.nft.
# Put in the network of your bridge, and your names.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: jobs, labels: {app: jobs}}
spec: {addresses: [10.1.0.0/24]}
---
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: jobs}
spec:
  endpointSelector: {matchLabels: {app: jobs}}
  set: ["4#inet#jobs#allowed4", "6#inet#jobs#allowed6"]
  allow:
    - matchName: updates.example.com
