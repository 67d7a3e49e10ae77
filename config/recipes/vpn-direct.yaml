# Only if you have such machines, and with their addresses. Add this file before vpn.yaml, whose policy leaves out
# the endpoints with the label `route: direct`.
#
# - An upstream server inside, such as a Pi-hole, needs the label for all its addresses. Otherwise its queries come
#   back to it in a loop. But a filter that forwards to the proxy must not have it, since its queries are those of
#   your devices. For the queries that pass the proxy, an upstream Pi-hole sees the router in place of the device,
#   so the device's groups no longer apply.
# - A device that has to ask another DNS server needs it, such as a work laptop, because the queries of all selected
#   devices go to the proxy.
# - Guests whose lookups should fill no set need it too. vpn.nft still routes their traffic to an address that is in
#   a set, unless you add `iifname`.
#
# `dnsproxy status` may then warn that the `audit` policy of `init router` selects no endpoint, which does no harm here.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: pihole, labels: {route: direct}}
spec: {addresses: [10.1.0.53, "fd00:1::53"]}
---
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: guests, labels: {route: direct}}
spec: {addresses: [10.3.0.0/24, "fd00:3::/64"]}
