# yaml-language-server: $schema=../../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: laptop, labels: {app: laptop}}
spec:
  addresses: [10.0.1.2]
---
# yaml-language-server: $schema=../../schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: laptop}
spec:
  endpointSelector: {matchLabels: {app: laptop}}
  set: ["4#inet#tour#laptop"]
  allow:
    - matchName: video.test
    - matchPattern: "*.wiki.test"
