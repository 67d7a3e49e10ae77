# Records what the programs of this machine do, and refuses nothing.
# `dnsproxy learn host --apply` turns the record into a policy that refuses everything else.
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: audit}
spec:
  mode: audit
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  allow: []
