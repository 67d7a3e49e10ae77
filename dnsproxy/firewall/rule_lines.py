"""The lines that a table of the user's needs. install/files/dnsproxy-rules.nft has the same ones.

One regular chain judges by name: it accepts open connections and the addresses in the sets, and refuses the
rest. A base chain picks the packets of the host or of a network, and jumps there. No line has to end the
connections of a removed name, since the daemon does that.

nft merges two chains of the same name, and keeps the policy of the last one. A pasted `chain forward` could
so turn the user's `policy drop` into `accept`. Therefore the name of each chain here begins with PREFIX.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.firewall import upkeep
from dnsproxy.firewall.endpoint import LOG_GROUP
from dnsproxy.namemanager.elements import TWIN_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

SETS_OF_INIT: Final = frozenset(("4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"))
PREFIX: Final = "dnsproxy_"
# The rules of 0.13.0 and 0.14.0 have a chain that looks the senders of replies up in the sets. It admits no
# connection, so it counts as no use of the sets. Nor does a chain whose name begins with this one.
REPLIES_CHAIN: Final = f"{PREFIX}replies"
_OPEN_CONNECTIONS: Final = "ct state established,related accept"
# The kernel takes a connection for new if it is older than the rules, or than a `conntrack -F`. This host is
# its server if its port is below those that clients usually get. Some hosts give their clients all ports from
# 1024 on, so the peer's port must not be a well-known one either.
_OLDER_LOGINS: Final = (
    "ct state new tcp flags & (syn | ack) == ack tcp sport < 32768 tcp dport >= 1024 accept"
)
_REFUSAL: Final = (
    f"limit rate 10/second burst 100 packets log group {LOG_GROUP}",
    # Without the reset, a program of this host would notice the refusal only after a second.
    "meta l4proto tcp reject with tcp reset",
    "reject",
)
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


def for_table(sets: Sequence[UserSet], mark: int, *, has_zones: bool = True) -> dict[str, list[str]]:
    """Return the lines for a table with these sets, by where they go. None of them refuses a connection."""
    family, lines = sets[0].family, []
    for each in sets:
        lines.append(f"{each.declaration}   # dnsproxy fills it")
        lines.append(f"{each.twin_declaration}   # and this one, for entries with ports")
    lines.append(f"{redirecting_chain(family, mark)}   # {KEEPS_DNS}")
    if has_zones:
        lines.append(f"{zone_chain(mark)}   # {KEEPS_APART}")
    return {
        f"Add this to your table {sets[0].table}": lines,
        "Only if your chain at the hook `output` would refuse these packets, begin it with this": [
            'oifname "lo" accept   # queries for the proxy, and its answers',
            *redirected_queries(family),
            f"meta mark {mark} accept   # the queries of dnsproxy to its DNS servers",
        ],
    }


def chain(name: str, lines: Iterable[str]) -> str:
    """Return a chain in one line."""
    return f"chain {name} {{ {'; '.join(lines)}; }}"


def judging_by_name(lookups: Iterable[str]) -> list[str]:
    """Return the rules of the regular chain, given the matches for what the sets admit."""
    return [_OPEN_CONNECTIONS, *(f"{lookup} accept" for lookup in lookups), *_REFUSAL]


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


def exceptions_of_host(family: str) -> list[str]:
    """Return the rules for what this host needs without a name, apart from DNS."""
    dhcp = ", ".join(f"{source} . {target}" for source, target in upkeep.DHCP_PORTS)
    admitted = [f"udp sport . udp dport {{ {dhcp} }}"]
    if family != "ip":
        admitted += [f"icmpv6 type {{ {', '.join(each)} }}" for each in (upkeep.DISCOVERY, upkeep.LISTENERS)]
    if family != "ip6":
        admitted.append(str(upkeep.IGMP))
    return [*(f"{match} accept" for match in admitted), _OLDER_LOGINS]


def redirecting_chain(family: str, mark: int, name: str = f"{PREFIX}redirect") -> str:
    """Return the chain that brings all queries of this host to the proxy, in one line."""
    exempt = [f"meta mark {mark}", "fib daddr type local"]
    if family != "ip":  # A query for a link-local server is bound to its interface, and cannot reach ::1.
        exempt.append("ip6 daddr fe80::/10")
    rules = [f"{match} accept" for match in exempt]
    return chain(name, ["type nat hook output priority -100", *rules, REDIRECT])


def zone_rule(mark: int) -> str:
    """Return the rule that tracks the proxy's queries apart from those that `redirecting_chain` redirects.

    conntrack remembers whether it has redirected a source port, and does the same for the port's next user.
    Zone 1 is free, because the zones of intercept.py have the numbers of the proxy's ports.
    """
    return f"meta mark {mark} {_IS_QUERY} ct original zone set 1"


def zone_chain(mark: int, name: str = f"{PREFIX}zone") -> str:
    """Return a chain that runs `zone_rule` before conntrack sees the packet, in one line."""
    return chain(name, ["type filter hook output priority -300", zone_rule(mark)])


def redirected_queries(family: str) -> list[str]:
    """Return the rules that admit what `redirecting_chain` has sent to the proxy, and nothing else.

    The rule for the interface `lo` misses these packets: they change their interface only after the hook.
    """
    rules = []
    for version, match in _MATCH.items():
        if family in ("inet", match):
            rules.append(f"{match} daddr {_LOOPBACK[version]} {_IS_QUERY} accept   # the redirected queries")
    return rules
