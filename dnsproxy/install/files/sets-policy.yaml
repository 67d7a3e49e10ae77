# Records the names that the programs of this machine look up, and refuses nothing.
# `dnsproxy learn host --apply` turns the record into a policy that refuses all other names.
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: audit}
spec:
  mode: audit
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  # The addresses of allowed names go into these sets, which your firewall rules use.
  set: $sets
  allow: []
