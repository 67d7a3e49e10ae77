"""The lines that a table of the user's needs. install/files/dnsproxy-rules.nft has the same ones.

The daemon only fills the user's sets, so their rules have to do the rest. A connection that a set admits gets
a conntrack label. Unlike other established connections, a labelled one passes through the rules with each
packet. So it ends when its address leaves the sets, and no connection that another rule has admitted is cut.

For example, a download and an outgoing SSH session are open, and only the download was admitted by a set.
When its name is denied, its next packet matches no set, and is dropped. The session goes on.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.firewall import upkeep
from dnsproxy.firewall.endpoint import LOG_GROUP
from dnsproxy.linux.labels import ADMITTED_BIT, REFUSED_BIT
from dnsproxy.namemanager.elements import TWIN_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

SETS_OF_INIT: Final = frozenset(("4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"))
REPORT: Final = f"limit rate 10/second burst 100 packets log group {LOG_GROUP}"
# A connection that a set has admitted gets this conntrack label. Its later packets pass through all rules
# again, so it ends when its name is denied. Other connections, such as an SSH login, are never judged again.
SET_LABEL: Final = f"ct label set {ADMITTED_BIT}"
_HAS_LABEL: Final = f"ct label {ADMITTED_BIT}"
_LACKS_LABEL: Final = f"ct label & {ADMITTED_BIT} != {ADMITTED_BIT}"  # Other programs may set labels too.
OPEN_CONNECTIONS: Final = (
    f"ct state established {_LACKS_LABEL} accept",
    "ct state related accept",
    "ct direction reply accept",  # The server of a labelled connection may be a restricted client too.
)
# After `flush ruleset`, the sets are empty for a moment. This set has its elements during that time.
JUST_LOADED: Final = "set just_loaded { type inet_proto; timeout 20s; elements = { tcp, udp }; }"
_AWAITS_REFILL: Final = f"ct label & {REFUSED_BIT} != {REFUSED_BIT} meta l4proto @just_loaded"
# These rules get the labelled connections whose address is in no set: it was revoked, or awaits the refill.
_NO_LONGER_IN_SETS: Final = (
    # TCP sends a dropped packet again, but a reset is final. It never gets one, because a saved ruleset
    # brings `just_loaded` back empty.
    f"{_HAS_LABEL} meta l4proto tcp drop",
    # A program that uses UDP sees even a dropped packet as an error, so its packets pass after a load.
    f"{_HAS_LABEL} {_AWAITS_REFILL} accept",
    # No rule can take a label away. So a second one keeps a revoked connection out of each later load.
    f"{_HAS_LABEL} ct label set {REFUSED_BIT}",
)
# The kernel takes a connection for new if it is older than the rules, or than a `conntrack -F`.
_IS_UNKNOWN: Final = "ct state new tcp flags & (syn | ack) == ack"
_UNKNOWN_CONNECTIONS: Final = (
    # This host is the server if its port is below those that clients usually get. Some hosts give
    # their clients all ports from 1024 on, so the peer's port must not be a well-known one either.
    f"{_IS_UNKNOWN} tcp sport < 32768 tcp dport >= 1024 accept",
    # Any other one may be that of a removed name, so only a set may admit it. It gets no reset while the sets
    # may still await their refill.
    f"{_IS_UNKNOWN} meta l4proto @just_loaded drop",
)
# Without the reset, a program of this host would notice the refusal only after a second.
REFUSAL: Final = *_NO_LONGER_IN_SETS, REPORT, "meta l4proto tcp reject with tcp reset", "reject"
# This chain looks the senders of replies up in the sets. It admits no connection, so it counts as no use
# of the sets. Nor does a chain whose name begins with this one, as in example.nft.
REPLIES_CHAIN: Final = "dnsproxy_replies"
_IS_QUERY: Final = "meta l4proto { tcp, udp } th dport 53"
REDIRECT: Final = f"{_IS_QUERY} redirect"
KEEPS_DNS: Final = "DNS keeps working, whatever rewrites resolv.conf"
KEEPS_APART: Final = "no lookup goes astray when a source port is used again"
_MATCH: Final = {"4": "ip", "6": "ip6"}  # by IP version; a table for that version alone has the same word
_ICMP: Final = {"4": "icmp", "6": "icmpv6"}  # Unlike `ipv6-icmp`, these words need no /etc/protocols.
_LOOPBACK: Final = {"4": "127.0.0.1", "6": "::1"}


class UserSet(NamedTuple):
    """A set in a table of the user's, which a policy writes as `4#inet#filter#allowed4`."""

    version: str
    family: str
    table_name: str
    name: str

    @classmethod
    def of(cls, text: str) -> UserSet:
        """Split the checked text of a policy."""
        return cls(*text.split("#"))

    @property
    def table(self) -> str:
        """The family and the name of its table, as nft takes them."""
        return f"{self.family} {self.table_name}"

    @property
    def twin(self) -> str:
        """The name of the set that gets its entries with ports, if `sets.with_ports` lists it."""
        return self.name + TWIN_SUFFIX

    @property
    def declaration(self) -> str:
        """The line that creates it in its table."""
        return f"set {self.name} {{ type ipv{self.version}_addr; }}"

    @property
    def twin_declaration(self) -> str:
        """The line that creates its twin."""
        return f"set {self.twin} {{ type ipv{self.version}_addr . inet_proto . inet_service; }}"

    def __str__(self) -> str:
        return "#".join(self)


def by_table(texts: Iterable[str]) -> dict[str, list[UserSet]]:
    """Return the sets that policies name, by their tables."""
    tables: dict[str, list[UserSet]] = {}
    for user_set in map(UserSet.of, sorted(texts)):
        tables.setdefault(user_set.table, []).append(user_set)
    return tables


def how_to_fill_twins(sets: Sequence[str], *, is_host: bool) -> str:
    """Return the step that makes the daemon fill the twins of some sets."""
    run_init = "run `dnsproxy init sets --now`"
    if not SETS_OF_INIT.isdisjoint(sets):
        # Its units create these sets while the rules are lifted, and older units leave the twins out.
        return run_init
    listed = ", ".join(f'"{name}"' for name in sets)
    edit_settings = f"add {listed} to the list `sets.with_ports` in the settings, and restart dnsproxy"
    return f"{run_init}, or {edit_settings}" if is_host else edit_settings


def for_table(
    sets: Sequence[UserSet], mark: int, *, has_zones: bool = True, has_labels: bool = True
) -> dict[str, list[str]]:
    """Return the lines for a table with these sets, by where they go. None of them refuses a connection."""
    verdict = f"{SET_LABEL} accept" if has_labels else "accept"
    declarations, admitted = [], []
    for each in sets:
        declarations.append(f"{each.declaration}   # dnsproxy fills it")
        declarations.append(f"{each.twin_declaration}   # and this one, for entries with ports")
        on_port, by_icmp = port_matches(each.version, each.twin)
        admitted += [
            f"{_MATCH[each.version]} daddr @{each.name} {verdict}   # entries without ports",
            f"{on_port} {verdict}   # entries with ports",
            f"{by_icmp} {verdict}   # entries with `ping`",
        ]
    declarations.append(f"{JUST_LOADED}   # for the rules that you add later")
    chains = [f"{redirecting_chain(sets[0].family, mark)}   # {KEEPS_DNS}"]
    if has_zones:
        chains.append(f"{zone_chain(mark)}   # {KEEPS_APART}")
    if has_labels:
        chains += _ending_streams(sets)
    return {
        f"Add this to your table {sets[0].table}": [*declarations, *chains],
        "Add this to its chain at the hook `output`, before any rule that refuses": [
            'oifname "lo" accept   # queries for the proxy, and its answers',
            *redirected_queries(sets[0].family),
            f"meta mark {mark} accept   # the queries of dnsproxy to its DNS servers",
            *admitted,
        ],
    }


def _ending_streams(sets: Sequence[UserSet]) -> list[str]:
    """Return the set and the chains that end what the server of a removed name sends to this host.

    TCP ends when the client's acknowledgements are refused, but a UDP server needs none. Its packets cannot
    simply be compared with the sets, since another rule of the user's may still admit the flow, such as that
    of a VPN. Only the client's packets show this, by getting out. So each of them keeps the way back open for
    30 seconds, which is what a NAT does, and more than the 25 seconds between the keepalives of a VPN.
    """
    accepted = []
    for each in sets:
        server = f"{_MATCH[each.version]} saddr"
        accepted += [f"{server} @{each.name}", f"{server} . meta l4proto . th sport @{each.twin}"]
    judging = [
        *(f"{match} accept" for match in (*accepted, _AWAITS_REFILL)),
        f"ct label set {REFUSED_BIT}",  # A later load must not give the flow more time.
        "ct id @sent_lately accept",
        "drop",
    ]

    # An ICMP error has the labels of its connection too, but its state is `related`.
    is_reply = f"{_HAS_LABEL} ct state established ct direction reply meta l4proto != tcp"
    version, *other_versions = {each.version for each in sets}
    if sets[0].family == "inet" and not other_versions:  # Another table has the set of the other version.
        is_reply += f" meta nfproto ipv{version}"
    got_out = f"{_HAS_LABEL} ct direction original meta l4proto != tcp"
    entering = ["type filter hook input priority filter", f"{is_reply} goto {REPLIES_CHAIN}"]
    noting = [
        f"{got_out} update @sent_lately {{ ct id }}",
        # A revoked flow gets packets out for 20 seconds after a load, and must still end within 30.
        f"{got_out} meta l4proto @just_loaded update @sent_lately {{ ct id timeout 10s }}",
    ]
    return [
        "# With these lines, a UDP stream ends with its name, although its server needs no acknowledgements.",
        "set sent_lately { typeof ct id; flags dynamic; timeout 30s; }",
        *_chain("dnsproxy_input", entering),
        *_chain(REPLIES_CHAIN, judging),
        *_chain("dnsproxy_sent", ["type filter hook postrouting priority filter", *noting]),
    ]


def _chain(name: str, lines: Iterable[str]) -> list[str]:
    return [f"chain {name} {{", *(f"    {line};" for line in lines), "}"]


def port_matches(version: str, set_name: str) -> tuple[str, str]:
    """Return the matches for a set with ports: one for ports, and one for types of ICMP.

    ICMP has its type in the place of the source port, and its checksum in that of the other port. The
    protocol is compared last: before the lookup, nft would leave it out of a saved ruleset.
    """
    start = f"{_MATCH[version]} daddr . meta l4proto ."
    return (
        f"{start} th dport @{set_name} meta l4proto {{ tcp, udp, sctp }}",
        f"{start} th sport @{set_name} meta l4proto {_ICMP[version]}",
    )


def end_of_output(family: str) -> list[str]:
    """Return the last rules of a chain that restricts this host, as docs/sets.md has them.

    They belong behind the rules with the sets, so that an unknown connection gets its label there first.
    """
    dhcp = ", ".join(f"{source} . {target}" for source, target in upkeep.DHCP_PORTS)
    admitted = [f"udp sport . udp dport {{ {dhcp} }}"]
    if family != "ip":
        admitted += [f"icmpv6 type {{ {', '.join(each)} }}" for each in (upkeep.DISCOVERY, upkeep.LISTENERS)]
    if family != "ip6":
        admitted.append(str(upkeep.IGMP))
    return [*OPEN_CONNECTIONS, *_UNKNOWN_CONNECTIONS, *(f"{match} accept" for match in admitted), *REFUSAL]


def without_labels(rules: str) -> str:
    """Return a file of rules for a kernel without conntrack labels. Open connections then go on."""
    rules = re.sub(r"(?m)^(\t*)(?=ct label)", r"\1# ", rules)
    return rules.replace(f" {SET_LABEL}", "").replace(f" {_LACKS_LABEL}", "")


def redirecting_chain(family: str, mark: int) -> str:
    """Return the chain that brings all queries of this host to the proxy, in one line."""
    exempt = [f"meta mark {mark}", "fib daddr type local"]
    if family != "ip":  # A query for a link-local server is bound to its interface, and cannot reach ::1.
        exempt.append("ip6 daddr fe80::/10")
    rules = "".join(f"{match} accept; " for match in exempt) + f"{REDIRECT};"
    return f"chain dns_to_proxy {{ type nat hook output priority -100; {rules} }}"


def zone_rule(mark: int) -> str:
    """Return the rule that tracks the proxy's queries apart from those that `redirecting_chain` redirects.

    conntrack remembers whether it has redirected a source port, and does the same for the port's next user.
    Zone 1 is free, because the zones of intercept.py have the numbers of the proxy's ports.
    """
    return f"meta mark {mark} {_IS_QUERY} ct original zone set 1"


def zone_chain(mark: int) -> str:
    """Return a chain that runs `zone_rule` before conntrack sees the packet, in one line."""
    return f"chain dns_from_proxy {{ type filter hook output priority -300; {zone_rule(mark)}; }}"


def redirected_queries(family: str) -> list[str]:
    """Return the rules that admit what `redirecting_chain` has sent to the proxy, and nothing else.

    The rule for the interface `lo` misses these packets: they change their interface only after the hook.
    """
    rules = []
    for version, match in _MATCH.items():
        if family in ("inet", match):
            rules.append(
                f"{match} daddr {_LOOPBACK[version]} {_IS_QUERY} accept   # the queries from dns_to_proxy"
            )
    return rules
