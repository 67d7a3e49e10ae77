# All clients without an endpoint of their own. No policy selects them, so they are unrestricted.
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: everybody}
spec:
  addresses:
  - 0.0.0.0/0
  - "::/0"
---
# Records what each endpoint with the label `device` does, and refuses nothing.
# `dnsproxy learn NAME --apply` turns the record into a policy that refuses everything else.
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: audit}
spec:
  mode: audit
  endpointSelector:
    matchExpressions:
    - {key: device, operator: Exists}
  allow: []
