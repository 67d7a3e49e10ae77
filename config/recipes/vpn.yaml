# The policy of "Route some names through a VPN" in docs/sets-recipes.md. Its sets are in vpn.nft.
# Put in your network and your names, and read vpn-direct.yaml before you add this file.
#
# The policy is in long form, because only a selector can leave machines out. It selects all endpoints but those with
# the label `route: direct`. So it also covers lookups over IPv6, and devices with a file or an Endpoint of their own.
# It opens nothing for a restricted device.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: lan}
spec: {addresses: [10.1.0.0/24]}
---
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: vpn}
spec:
  endpointSelector: {matchExpressions: [{key: route, operator: NotIn, values: [direct]}]}
  mode: sets
  set: ["4#inet#vpn#routed4", "6#inet#vpn#routed6"]
  allow:
    - matchName: video.example.com
    - matchPattern: "**.video.example.com"
