# Records what each container with the label dnsproxy.watch does, and refuses nothing.
# `dnsproxy learn docker/NAME` turns the record into a list of names.
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: audit, namespace: docker}
spec:
  mode: audit
  endpointSelector:
    matchExpressions:
    - {key: dnsproxy.watch, operator: Exists}
  allow: []
