"""Reads from the neighbour table where each machine is (rules/whereabouts.py)."""

from __future__ import annotations

from collections import Counter, defaultdict
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.linux import interfaces, rtnetlink
from dnsproxy.rules.whereabouts import Link, Sighting

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence

    from dnsproxy.wire.addresses import Network


class NeighbourEntry(NamedTuple):
    """A packed address with its MAC address, and the number of the interface on which it was seen."""

    address: bytes
    mac: bytes
    interface: int


def read_links(inside: Sequence[str]) -> dict[int, Link]:
    """Return the interfaces of `firewall.inside` that have prefixes, by number. Without that setting, all."""
    numbers = interfaces.matching(inside or ["*"])
    prefixes: dict[int, set[Network]] = defaultdict(set)
    for entry in rtnetlink.addresses():
        network = ip_network((entry.address, entry.prefix_length), strict=False)
        if entry.link in numbers and entry.is_global and network.num_addresses > 1:
            prefixes[entry.link].add(network)
    return {number: Link(tuple(sorted(found, key=str))) for number, found in prefixes.items()}


def updated_sightings(
    former: Mapping[bytes, Sighting],
    entries: Iterable[NeighbourEntry],
    links: Mapping[int, Link],
    macs: Container[bytes],
) -> dict[bytes, Sighting]:
    """Return where some MAC addresses are now. The latest of the `entries` comes last.

    The kernel forgets an idle machine, so a sighting stays until the machine shows up elsewhere.
    """
    entries = list(entries)
    addresses: dict[tuple[bytes, Link], set[Network]] = defaultdict(set)
    last_links: dict[bytes, Link] = {}
    for entry in entries:
        if entry.mac in macs and (link := links.get(entry.interface)):
            address = ip_network(entry.address)
            if _is_plausible(address, link, links.values()):
                addresses[entry.mac, link].add(address)
                last_links[entry.mac] = link

    present_macs = {entry.address: entry.mac for entry in entries}
    sightings = {}
    for mac in former.keys() | last_links.keys():
        former_link = _present_link(former[mac].link, links.values()) if mac in former else None
        link = last_links.get(mac) or former_link
        assert link is not None
        shown = addresses.get((mac, link), set())
        # Its former addresses count until it shows another one of their IP version, or others have them.
        versions = {address.version for address in shown}
        idle = (
            (each for each in former[mac].addresses if each.version not in versions)
            if link == former_link
            else ()
        )
        kept = (each for each in idle if present_macs.get(each.network_address.packed, mac) == mac)
        sightings[mac] = Sighting(link, frozenset(shown.union(kept)))
    return sightings


def possibly_outdated(entries: Iterable[NeighbourEntry], relevant: Mapping[bytes, Sighting]) -> list[bytes]:
    """Return the addresses that a machine may have left, if that matters to its `relevant` sighting."""
    by_mac: dict[bytes, list[NeighbourEntry]] = defaultdict(list)
    for entry in entries:
        by_mac[entry.mac].append(entry)
    doubtful = []
    for mac, own in by_mac.items():
        has_two_links = len({entry.interface for entry in own}) > 1
        chosen = relevant[mac].addresses if mac in relevant else ()
        by_size = Counter(len(entry.address) for entry in own)
        for entry in own:
            has_successor = by_size[len(entry.address)] > 1
            is_chosen = any(ip_address(entry.address) in network for network in chosen)
            if has_two_links or (has_successor and is_chosen):
                doubtful.append(entry.address)
    return doubtful


def _is_plausible(address: Network, link: Link, links: Iterable[Link]) -> bool:
    """Tell whether an address says where its machine is. One that belongs to another link is forged."""
    return link.has(address) or not (address.is_link_local or any(other.has(address) for other in links))


def _present_link(former: Link, links: Iterable[Link]) -> Link:
    """Return a link with its present prefixes. During a boot it may have none yet, and then keeps its own."""
    return next((link for link in links if not set(former.prefixes).isdisjoint(link.prefixes)), former)
