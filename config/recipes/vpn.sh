#!/bin/sh
# The routes of "Route some names through a VPN" in docs/sets-recipes.md, for the connections that vpn.nft marks.
# Run this as root each time the tunnel comes up, as `PostUp` of wg-quick does.
# With wg-quick, set `Table = off` and `AllowedIPs = 0.0.0.0/0, ::/0`, since it would otherwise route everything.
ip -4 route add default dev wg0 table 100
ip -6 route add default dev wg0 table 100
ip -4 rule add fwmark 100 table 100
ip -6 rule add fwmark 100 table 100
echo 2 >/proc/sys/net/ipv4/conf/wg0/rp_filter
