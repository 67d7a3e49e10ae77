# Records what each container with the label audit-egress does, and refuses nothing.
# `dnsproxy learn docker/NAME` turns the record into a list of names.
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: audit, namespace: docker}
spec:
  mode: audit
  endpointSelector:
    matchExpressions:
    - {key: audit-egress, operator: Exists}
  allow: []
