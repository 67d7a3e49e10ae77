# The clients. An Endpoint is a client, or a group of clients with the same policy. Queries from all other addresses
# are refused. This machine itself is the built-in endpoint `host`.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci-runner, namespace: default, labels: {app: ci}}
spec:
  addresses: [10.1.0.5, 10.1.0.16/28, "fd00:1::5"]
  macs: ["02:00:00:00:01:05"]    # finds the machine under any IPv6 prefix
---
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: crawler, namespace: default, labels: {app: crawler, tier: batch}}
spec:
  addresses: [10.1.0.64/26]
  denyReply: refused             # instead of policy.deny in the settings
