# An unchanged Cilium policy. The first rule allows queries, the second one connections.
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: crawler}
spec:
  endpointSelector: {matchLabels: {app: crawler}}
  egress:
  - toPorts:
    - ports: [{port: "53", protocol: ANY}]
      rules: {dns: [{matchPattern: "*.example.com"}]}
  - toFQDNs: [{matchPattern: "*.example.com"}]
    toPorts:
    - ports: [{port: "443", protocol: TCP}]
