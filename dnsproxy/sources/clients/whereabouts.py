"""What no file says about a machine: the links that its MAC address is on, and the addresses that it uses.

A file that lists a network applies to the machines in it, also to those that other files know only by their
MAC addresses. For example, tv.yaml lists 02:00:00:00:01:05, and lan.yaml lists 10.1.0.0/24. Only the
`Sighting` of that MAC address on a `Link` with this prefix tells that the television gets lan.yaml too.

sightings.py reads these values from the kernel, and surroundings.py draws the conclusions.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.wire.addresses import Network


@dataclass(frozen=True)
class Link:
    """An interface of this host behind which clients can be."""

    name: str
    prefixes: tuple[Network, ...]

    def __hash__(self) -> int:
        return hash(self.name)  # Each sighting asks for it, and that of a network is slow.

    def has(self, network: Network) -> bool:
        """Tell whether a network lies inside one of its prefixes."""
        narrow_enough = (prefix for prefix in self.prefixes if network.prefixlen >= prefix.prefixlen)
        return any(network.network_address in prefix for prefix in narrow_enough)

    @cached_property
    def ipv4(self) -> Network | None:
        """The narrowest network around all its IPv4 prefixes. Among several, a machine can choose."""
        prefixes = [prefix for prefix in self.prefixes if prefix.version == 4]
        if not prefixes:
            return None
        network = min(prefixes, key=lambda prefix: prefix.prefixlen)
        while not all(prefix.network_address in network for prefix in prefixes):
            network = network.supernet()
        return network

    @cached_property
    def ipv6(self) -> tuple[Network, ...]:
        """Its IPv6 prefixes. A machine usually has an address in each of them."""
        return tuple(prefix for prefix in self.prefixes if prefix.version == 6)

    @cached_property
    def networks(self) -> tuple[Network, ...]:
        """The networks that every machine on the link is in, whatever addresses it takes."""
        return (self.ipv4, *self.ipv6) if self.ipv4 else self.ipv6


def prefixes_of(links: Iterable[Link]) -> list[Network]:
    """Return the prefixes of some links."""
    return list(chain.from_iterable(link.prefixes for link in links))


class Sighting(NamedTuple):
    """A link on which a MAC address was last known to be, and the addresses that it had there."""

    link: Link
    addresses: frozenset[Network]


@dataclass(frozen=True)
class Whereabouts:
    """The links of this host, and the sightings of the packed MAC addresses: one for each link of each."""

    links: tuple[Link, ...] = ()
    sightings: frozenset[tuple[bytes, Sighting]] = frozenset()
    # Groups of clients, as texts, that have a grant which the others of their file or Endpoint must not get.
    kept_apart: frozenset[frozenset[str]] = frozenset()

    @cached_property
    def by_mac(self) -> dict[bytes, list[Sighting]]:
        """The sightings of each MAC address that has been seen, in the order of their links' names."""
        found: dict[bytes, list[Sighting]] = {}
        for mac, sighting in sorted(self.sightings, key=lambda each: each[1].link.name):
            found.setdefault(mac, []).append(sighting)
        return found

    @cached_property
    def groups_of(self) -> dict[str, frozenset[frozenset[str]]]:
        """The groups that each client of `kept_apart` is in."""
        groups: dict[str, frozenset[frozenset[str]]] = {}
        for group in self.kept_apart:
            for client in group:
                groups[client] = groups.get(client, frozenset()) | {group}
        return groups


NOWHERE: Final = Whereabouts()
