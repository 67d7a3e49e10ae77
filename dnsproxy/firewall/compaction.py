"""Turns many clauses into a few, whose networks and ports are elements of sets.

All ports of one peer and protocol become one set of ports, so networks and ports are never multiplied. If
many networks have ports of their own, they go together into one set of *services*, whose elements are a range
of addresses with a range of ports. Such a set takes much of the kernel's memory, so few networks do without.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.errors import TooLargeError
from dnsproxy.firewall.elements import PROTOCOLS, VERSIONS
from dnsproxy.firewall.maps import service_set
from dnsproxy.rules.compiled import Anyone, Clause, Networks
from dnsproxy.rules.fields import PortRange
from dnsproxy.rules.peers import LONG_LIST, Peers
from dnsproxy.util import spans

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from dnsproxy.firewall.maps import NamedSets
    from dnsproxy.rules.compiled import Peer

FEW: Final = 4  # lists of networks that keep rules of their own
SERVICES: Final = 100_000  # in one set; the kernel's time to add an element grows with their number

_Entries: TypeAlias = tuple[tuple[Networks, spans.Spans], ...]


class Compact(NamedTuple):
    """Clauses that differ only in peer and port.

    `ports` replace those of `clause`, within its protocol. `services` replace both its peer and its ports.
    """

    clause: Clause
    ports: spans.Spans = ()
    services: NamedSets | None = None


def compact(clauses: Iterable[Clause]) -> Iterator[Compact]:
    """Yield few clauses with the same effect. Denials come first, as they do in `clauses`."""
    services_of = cache(_services)  # TCP and UDP, before and after DNAT, mostly have the same ones
    for template, peers in _by_template(clauses).items():
        ports_of = {peer: spans.union(ports) for peer, ports in peers.items()}
        entries = tuple((peer, ports_of.pop(peer)) for peer in _worth_joining(ports_of))
        if entries and _has_ports(template):
            yield Compact(template, services=services_of(entries))
        elif entries:
            networks = tuple(network for peer, _ in entries for network in peer.peers.networks)
            yield Compact(template._replace(peer=Networks(Peers(networks=networks))))
        for peer, ports in ports_of.items():
            yield Compact(template._replace(peer=peer), ports)


def _has_ports(clause: Clause) -> bool:
    return clause.ports is not None and clause.ports.protocol in PROTOCOLS and not clause.ports.is_whole


def _by_template(clauses: Iterable[Clause]) -> dict[Clause, dict[Peer, list[spans.Span]]]:
    """Return the ports of each peer, under all else that its clauses say."""
    found: dict[Clause, dict[Peer, list[spans.Span]]] = {}
    anyone = Anyone()
    for clause in clauses:
        protocol, ports = clause.ports, []
        if clause.ports and _has_ports(clause):
            protocol, ports = PortRange(clause.ports.protocol, 0, 0), [clause.ports[1:]]
        template = clause._replace(peer=anyone, ports=protocol, access=None)
        found.setdefault(template, {}).setdefault(clause.peer, []).extend(ports)
    return found


def _worth_joining(ports_of: Mapping[Peer, spans.Spans]) -> Iterator[Networks]:
    """Yield the networks that go into one set: the smallest, as long as there is room."""
    sizes = {
        peer: sum(len(_prefixes(peer, version)) for version in VERSIONS) * max(1, len(ports))
        for peer, ports in (ports_of.items() if len(ports_of) > FEW else ())
        if isinstance(peer, Networks)
    }
    if len(sizes) <= FEW:
        return
    ordered = sorted(sizes, key=sizes.__getitem__)
    # Other endpoints may have the same long list, and can share its set only if it stays apart.
    long_lists = [peer for peer in ordered[-FEW:] if sizes[peer] > LONG_LIST]
    room = SERVICES
    for peer in ordered[: len(ordered) - len(long_lists)]:
        room -= sizes[peer]
        if room < 0:
            return
        yield peer


def _prefixes(peer: Networks, version: int) -> list[spans.Span]:
    """Return the addresses of some networks as prefixes. Two prefixes overlap only if one has the other."""
    prefixes = []
    for first, last in peer.peers.addresses(version):
        start = first
        while start <= last:
            size = 1 << (last - start + 1).bit_length() - 1
            if start:
                size = min(size, start & -start)  # a prefix starts at a multiple of its size
            prefixes.append((start, start + size - 1))
            start += size
    return prefixes


def _services(entries: _Entries) -> NamedSets:
    families = ((version, _disjoint_services(entries, version)) for version in VERSIONS)
    return dict(service_set(services, version) for version, services in families if services)


def _disjoint_services(entries: _Entries, version: int) -> list[tuple[spans.Span, spans.Span]]:
    """Return addresses with ports. The kernel refuses overlaps, so a prefix omits the ports of wider ones."""
    listed: dict[spans.Span, list[spans.Span]] = {}
    for peer, ports in entries:
        for prefix in _prefixes(peer, version):
            listed.setdefault(prefix, []).extend(ports)
    services: list[tuple[spans.Span, spans.Span]] = []
    around: list[tuple[int, spans.Spans]] = []  # the wider prefixes, each with its last address and ports
    for first, last in sorted(listed, key=lambda prefix: (prefix[0], -prefix[1])):
        while around and around[-1][0] < first:
            around.pop()
        ports = spans.union(listed[first, last])
        for _, covered in around:
            ports = spans.subtract(ports, covered)
        around.append((last, ports))
        services += (((first, last), port_range) for port_range in ports)
        if len(services) > 2 * SERVICES:
            raise TooLargeError(
                f"its overlapping networks and ports need more than {2 * SERVICES:,} set elements; "
                "remove the entries that a wider network already covers"
            )
    return services
