# An optional policy beside vpn.yaml. A device that switches to encrypted DNS fills no set, so this
# asks Firefox and Apple's devices not to switch by themselves.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: plain-dns}
spec:
  endpointSelector: {matchExpressions: [{key: route, operator: NotIn, values: [direct]}]}
  deny: [_dns.resolver.arpa, use-application-dns.net, mask.icloud.com, mask-h2.icloud.com]
