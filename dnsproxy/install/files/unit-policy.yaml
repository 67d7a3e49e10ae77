# yaml-language-server: $$schema=/etc/dnsproxy/schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata:
  name: "$name"
  labels: {$kind: "$name"}
spec:
  ${kind}s: $members
---
# Records what this $kind does, and refuses nothing.
# `dnsproxy learn $name --apply` turns the record into a policy that refuses everything else.
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: audit-$kind-$name}
spec:
  mode: audit
  endpointSelector: {matchLabels: {$kind: "$name"}}
  allow: []
