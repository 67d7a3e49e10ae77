"""The chain of an endpoint: each clause of its compiled policy (rules/compiled.py) as nftables rules."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from dnsproxy.firewall.chains import ACCEPT, Limit, Log, Lookup, Match, Verdict
from dnsproxy.firewall.elements import PROTOCOLS, kind_text
from dnsproxy.firewall.maps import group_set, network_sets
from dnsproxy.firewall.settings import EVENTS
from dnsproxy.rules import icmp
from dnsproxy.rules.compiled import Anyone, Entity, Learned, Networks, Side, clauses
from dnsproxy.rules.groups import Group, Kind
from dnsproxy.rules.peers import EVERY_KIND

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.firewall.chains import Rule
    from dnsproxy.rules.compiled import Clause
    from dnsproxy.rules.peers import Connections, SetKind

LOG_GROUP = 53  # the number that a listener of refused packets binds to
AUDITED = 500  # the same in audit mode: `dnsproxy learn` needs the first packet of every connection

IP = {4: "ip", 6: "ip6"}
REFUSE = Verdict("goto", "dnsproxy/refuse")

# In the other direction, the original destination is the client itself.
BEHIND_DNAT: Rule = (Match("ct status", "dnat"), Match("ct direction", "original"))
# A client tells a server by ICMP that an answer came too late. It does not try to connect: no report.
_ERROR: Rule = (Match("ct state", "related"), REFUSE)


def report(prefix: str, rate: int = EVENTS) -> Rule:
    """Report a refused packet; one to everybody on the link (mDNS, SSDP) is no news."""
    return Match("meta pkttype", "host"), Limit(rate), Log(prefix, LOG_GROUP)


@lru_cache(1024)
def endpoint_rules(
    connections: Connections, kinds: tuple[SetKind, ...] = EVERY_KIND, log_rate: int = EVENTS
) -> tuple[Rule, ...]:
    """Return the rules of an endpoint's chain; endpoints with equal connections share the object."""
    allow: tuple[Rule, ...] = ((ACCEPT,),)
    if connections.audited:  # of a connection that goes on, only the first packet is news
        deny = default = (Match("ct state", "new"), *report("{}", max(AUDITED, log_rate))), *allow
    else:
        deny = report("{}", log_rate), (REFUSE,)
        default = _ERROR, *deny
    rules: list[Rule] = []
    for clause in clauses(connections):
        guard = BEHIND_DNAT if Side.ORIGINAL in (clause.address_side, clause.port_side) else ()
        for peer in _peer(clause, kinds, connections.protocols):
            rules += (guard + peer + _ports(clause) + end for end in (allow if clause.allows else deny))
    return *rules, *(default if connections.restricted else allow)


def _address(version: int, side: Side) -> str:
    return f"{'ct original ' if side is Side.ORIGINAL else ''}{IP[version]} daddr"


def _peer(clause: Clause, kinds: tuple[SetKind, ...], protocols: frozenset[int]) -> Iterator[Rule]:
    """Yield the ways in which a packet can match the peer of a clause."""
    # ICMP of the other family never matches, and nft would save such a rule without its family.
    impossible = {icmp.ICMP: 6, icmp.ICMPV6: 4}.get(clause.ports.protocol) if clause.ports else None
    versions = [version for version in IP if version != impossible]
    match clause.peer:
        case Anyone():
            yield ()
        case Group() as group:
            port = ("meta l4proto", "th dport") if group.kind is Kind.SOCKETS else ()
            yield from (_in_set(clause, version, group_set(group, version), *port) for version in versions)
        case Entity(_, only) if clause.without:
            away = Match("fib daddr type", "local", differs=True)
            yield from ((*_without(clause, version), away) for version in versions if only in (0, version))
        case Entity(local, version):
            family = (Match("meta nfproto", f"ipv{version}"),) if version and not impossible else ()
            if version != impossible:
                yield *family, Match("fib daddr type", "local", differs=not local)
        case Networks(peers):
            yield from (
                _in_set(clause, int(name[-1]), name)
                for name in network_sets(peers)
                if int(name[-1]) in versions
            )
        case Learned():
            for kind in kinds:
                name, address = f"ep.{{}}.{kind_text(*kind)}", _address(kind.version, clause.address_side)
                if kind.ports:
                    yield from _port_lookups(name, kind.version, clause.port_side, protocols)
                else:
                    yield (Lookup((address,), name),)


def _in_set(clause: Clause, version: int, name: str, *port: str) -> Rule:
    return Lookup((_address(version, clause.address_side), *port), name), *_without(clause, version)


def _without(clause: Clause, version: int) -> Rule:
    final = (_address(version, Side.FINAL),)
    return tuple(Lookup(final, group_set(group, version), differs=True) for group in clause.without)


def _port_lookups(name: str, version: int, side: Side, protocols: frozenset[int]) -> Iterator[Rule]:
    """Yield the lookups in a set of address . protocol . port, which has TCP, UDP and these protocols."""

    def lookup(port: str) -> Lookup:
        return Lookup((_address(version, side), "meta l4proto", port), name)

    icmps = [str(protocol) for protocol in icmp.TYPES if protocol in protocols]
    if side is Side.ORIGINAL:  # nft loads a saved `ct original proto-dst` only behind a single protocol
        for protocol in sorted({6, 17} | protocols):
            yield (
                Match("meta l4proto", PROTOCOLS.get(protocol, str(protocol))),
                lookup("ct original proto-dst"),
            )
        return
    # ICMP has type and code in the place of the source port, and its checksum in that of the other port.
    # The protocol is compared last: before the lookup, nft would leave it out of a saved ruleset.
    yield lookup("th dport"), *(Match("meta l4proto", number, differs=True) for number in icmps)
    yield from ((lookup("th sport"), Match("meta l4proto", number)) for number in icmps)


def _ports(clause: Clause) -> Rule:
    """Return the statements that match the ports of a clause."""
    if clause.ports is None:
        return ()
    number, first, last = clause.ports
    protocol, ports = PROTOCOLS.get(number, str(number)), str(first) if first == last else f"{first}-{last}"
    if clause.ports.is_whole:
        return (Match("meta l4proto", protocol),)
    if number in icmp.TYPES:
        return (Match("icmp type" if number == icmp.ICMP else "icmpv6 type", ports),)
    if clause.port_side is Side.ORIGINAL:
        return Match("meta l4proto", protocol), Match("ct original proto-dst", ports)
    return (Match(f"{protocol} dport", ports),)
