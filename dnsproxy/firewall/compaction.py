"""Turns many clauses into a few, whose networks and ports are elements of sets.

All ports of one peer and protocol become one set of ports, so networks and ports are never multiplied. If
many networks have ports of their own, they go together into sets of *services*: pairs of an address prefix
and a port prefix. There is one hash set for each pair of their lengths, and its rule masks the packet's
address and port. docs/design/firewall.md says why that is not one set of ranges.
"""

from __future__ import annotations

from functools import cache
from ipaddress import ip_address
from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.firewall.maps import service_set
from dnsproxy.namemanager.elements import PROTOCOLS, VERSIONS
from dnsproxy.rules.compiled import Anyone, Clause, Networks
from dnsproxy.rules.peers import LONG_LIST, Peers
from dnsproxy.rules.ports import PortRange
from dnsproxy.util import spans

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from dnsproxy.firewall.maps import Key
    from dnsproxy.rules.compiled import Peer

FEW: Final = 4  # Up to this many lists of networks keep rules of their own, and are not joined.
SERVICES: Final = 300_000  # elements for one protocol; more than the entries that a policy folder may have
_PORT_STEP: Final = 4  # bits; so ports have four masks, and a range has about a hundred prefixes at most
_BITS: Final = {4: 32, 6: 128}

# The lists of networks that are joined into common sets, each with its ports.
_Entries: TypeAlias = tuple[tuple[Networks, spans.Spans], ...]


class Services(NamedTuple):
    """A set of addresses with ports. The masks are as nft writes them, and empty for whole values."""

    name: str
    elements: Mapping[Key, str]
    version: int
    masks: tuple[str, str]


class Compact(NamedTuple):
    """Clauses that differ only in peer and port.

    `ports` replace those of `clause`, within its protocol. `services` replace both its peer and its ports.
    """

    clause: Clause
    ports: spans.Spans = ()
    services: tuple[Services, ...] | None = None


def compact(
    clauses: Iterable[Clause], check_size: Callable[[int], None] = lambda _: None
) -> Iterator[Compact]:
    """Yield few clauses with the same effect. Denials come first, as they do in `clauses`.

    `check_size` gets a lower bound for the number of their rules, and can raise an error before any is made.
    """
    services_of = cache(_services)  # TCP and UDP, before and after DNAT, mostly have the same ones
    divided = cache(_divided)

    # The size is checked before any set is built. Each peer that stays apart needs at least one rule.
    divisions, least_rules = {}, 0
    for template, peers in _by_template(clauses).items():
        _, apart = divisions[template] = divided(tuple((peer, tuple(ports)) for peer, ports in peers.items()))
        if _has_ports(template):
            least_rules += sum(map(_has_addresses, apart))
            check_size(least_rules)

    for template, (entries, apart) in divisions.items():
        if entries and _has_ports(template):
            yield Compact(template, services=services_of(entries))
        elif entries:  # Without ports, one set of networks is enough.
            networks = tuple(network for peer, _ in entries for network in peer.peers.networks)
            yield Compact(template._replace(peer=Networks(Peers(networks=networks))))
        for peer, ports in apart.items():
            yield Compact(template._replace(peer=peer), ports)


def _divided(peers: tuple[tuple[Peer, spans.Spans], ...]) -> tuple[_Entries, dict[Peer, spans.Spans]]:
    """Return the peers that go into one set and those that keep their own rules, each with its ports."""
    ports_of = {peer: spans.union(ports) for peer, ports in peers}
    entries = tuple((peer, ports_of.pop(peer)) for peer in _worth_joining(ports_of))
    return entries, ports_of


def _has_addresses(peer: Peer) -> bool:
    return isinstance(peer, Networks) and any(map(peer.peers.addresses, VERSIONS))


def _has_ports(clause: Clause) -> bool:
    """Tell whether a clause is for some ports of TCP, UDP or SCTP, and not for a whole protocol or ICMP."""
    return clause.ports is not None and clause.ports.protocol in PROTOCOLS and not clause.ports.is_whole


def _by_template(clauses: Iterable[Clause]) -> dict[Clause, dict[Peer, list[spans.Span]]]:
    """Group the clauses by their *template*, and return the ports of each peer in each group.

    A template is a clause without its peer and its port numbers, such as "allow TCP after DNAT".
    """
    found: dict[Clause, dict[Peer, list[spans.Span]]] = {}
    by_fields: dict[object, dict[Peer, list[spans.Span]]] = {}  # the same, since making a template is slow
    for clause in clauses:
        protocol, ports = clause.ports, []
        if clause.ports and _has_ports(clause):
            # The template keeps only the protocol, and the peer gets the first and the last port.
            protocol, ports = PortRange(clause.ports.protocol, 0, 0), [clause.ports[1:]]
        fields = (
            clause.allows,
            protocol,
            clause.address_side,
            clause.port_side,
            clause.without,
            clause.checked,
            clause.to_host,
        )
        if (peers := by_fields.get(fields)) is None:
            template = clause._replace(peer=Anyone(), ports=protocol, access=None)
            peers = by_fields[fields] = found.setdefault(template, {})
        peers.setdefault(clause.peer, []).extend(ports)
    return found


def _worth_joining(ports_of: Mapping[Peer, spans.Spans]) -> Iterator[Networks]:
    """Yield the networks that go into one set: the smallest, as long as there is room."""
    # A list needs one element for each pair of an address prefix and a port prefix.
    sizes = {
        peer: sum(spans.count_blocks(peer.peers.addresses(version)) for version in VERSIONS)
        * max(1, spans.count_blocks(ports, _PORT_STEP))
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


def _prefixes(peer: Networks, version: int) -> list[tuple[int, int]]:
    return spans.blocks(peer.peers.addresses(version), _BITS[version])


def _services(entries: _Entries) -> tuple[Services, ...]:
    """Return the sets of services for these networks and ports: one for each IP version and pair of masks."""
    by_masks: dict[tuple[int, int, int], set[tuple[int, int]]] = {}
    for peer, ports in entries:
        port_prefixes = spans.blocks(ports, 16, _PORT_STEP)
        for version in VERSIONS:
            for (address, address_mask), (port, port_mask) in product(
                _prefixes(peer, version), port_prefixes
            ):
                by_masks.setdefault((version, address_mask, port_mask), set()).add((address, port))
    return tuple(_service_set(pairs, *masks) for masks, pairs in sorted(by_masks.items(), reverse=True))


def _service_set(pairs: set[tuple[int, int]], version: int, address_mask: int, port_mask: int) -> Services:
    # A mask that has the last bit has all of them.
    address = "" if address_mask & 1 else str(ip_address(address_mask.to_bytes(_BITS[version] // 8)))
    port = "" if port_mask & 1 else str(port_mask)
    return Services(*service_set(sorted(pairs), version), version, (address, port))
