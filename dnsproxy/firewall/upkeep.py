"""The packets that every host has to send to stay in its network, or to serve one.

Our firewall admits them, an audit does not report them, and the lines for the user's rules admit them.
"""

from typing import Final

from dnsproxy.firewall.chains import Match, Rule

# The source and the destination port, as a client and as a server, for IPv4 and IPv6.
DHCP_PORTS: Final = ("68", "67"), ("67", "68"), ("546", "547"), ("547", "546")
# These are types of ICMPv6. Only a router sends advertisements, so our clients may not.
CLIENT_DISCOVERY: Final = "nd-neighbor-solicit", "nd-neighbor-advert", "nd-router-solicit"
DISCOVERY: Final = *CLIENT_DISCOVERY, "nd-router-advert"
# With these messages, a host joins and leaves multicast groups: MLD for IPv6, and IGMP for IPv4.
LISTENERS: Final = "mld-listener-report", "mld-listener-done", "mld2-listener-report"
IGMP: Final = Match("meta l4proto", "igmp")

# All of these packets, each kind as the conditions of one rule. The caller adds the verdict.
MATCHES: Final[tuple[Rule, ...]] = (
    *((Match("udp sport", source), Match("udp dport", target)) for source, target in DHCP_PORTS),
    *((Match("icmpv6 type", message),) for message in (*DISCOVERY, *LISTENERS)),
    (IGMP,),
)
