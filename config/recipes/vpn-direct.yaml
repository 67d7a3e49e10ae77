# Only if you have such machines, and with their addresses. Add this file before vpn.yaml, whose policy leaves out
# the endpoints with the label `route: direct`.
#
# - A device that has to ask another DNS server needs the label, such as a work laptop, because the queries of all
#   selected devices go to the proxy.
# - Guests whose lookups should fill no set need it too. vpn.nft still routes their traffic to an address that is in
#   a set, unless you add `iifname`.
#
# `dnsproxy status` may then warn that the `audit` policy of `init router` selects no endpoint, which does no harm here.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: work-laptop, labels: {route: direct}}
spec: {addresses: [10.1.0.30, "fd00:1::30"]}
---
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: guests, labels: {route: direct}}
spec: {addresses: [10.3.0.0/24, "fd00:3::/64"]}
