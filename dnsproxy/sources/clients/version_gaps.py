"""Finds the clients that no MAC address can tie to their addresses of the other IP version.

They are in a *place* where machines cannot be told apart: behind a repeater, behind another router, or in a
tunnel. The addresses of one machine on a trunk are in such a place too, if they have different policies. Such
a client has a *gap* if all of this holds:

1. This host routes a network of the other IP version to the same place.
2. The endpoint of that network allows something that is refused to the client.
3. The client's endpoint has too few addresses of that version there, such as one for two IPv4 addresses. The
   IPv4 addresses in the other parts of its file count too, since its IPv6 addresses may be theirs.

For example, camera.yaml lists only 10.5.0.7, which is behind a second router. This host also routes
fd00:5::/64 to that router, and that network is unrestricted. The camera's IPv6 packets come with the router's
MAC address, so nothing tells them from those of its neighbours, and they pass.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cache, cached_property, partial
from ipaddress import ip_network
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.rules.clients import narrowest, prefix_lengths
from dnsproxy.rules.successions import owner_of_network

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.linux.routes import InsideRoute
    from dnsproxy.rules.clients import Clients
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.selection import Selection
    from dnsproxy.wire.addresses import Network


class _Place(NamedTuple):
    """The networks that are routed to a place, and the clients that each exposed endpoint has there."""

    networks: Sequence[Network]
    clients: Mapping[Endpoint, Sequence[Network]]
    reason: str  # why its machines cannot be told apart, and the beginning of the advice
    mac: bytes | None = None  # the one that they share, unless they are beyond the link

    def may_have(self, prefix: Network, neighbours: Mapping[bytes, bytes]) -> bool:
        """Tell whether the machines of a prefix can be here."""
        # An address that was seen with another MAC address belongs to a machine elsewhere.
        if self.mac and neighbours.get(prefix.network_address.packed, self.mac) != self.mac:
            return False
        return any(map(prefix.overlaps, self.networks))


class GapFinder:
    """Judges the `exposed` endpoints of a table. `covering` has those that get the IPv6 prefixes of links."""

    def __init__(
        self,
        table: EndpointTable,
        policy: Policy,
        exposed: Collection[Endpoint],
        covering: Mapping[Network, Endpoint],
    ) -> None:
        self._table, self._policy, self._exposed, self._covering = table, policy, exposed, covering
        # A cache around a method would be a cycle with the policy, and the daemon never collects old cycles.
        self._owner_of = cache(partial(_find_owner, table, covering))
        self._last_routes: Sequence[tuple[InsideRoute, bytes | None]] = ()
        self._remote_places: list[_Place] = []  # those of `_last_routes`

    def gaps(
        self,
        suspects: Mapping[bytes, Sequence[bytes]],
        routes: Sequence[InsideRoute],
        neighbours: Mapping[bytes, bytes],
    ) -> dict[str, str]:
        """Return each gap by its endpoint's key. `suspects` has the addresses of the shared MAC addresses."""
        places = [self._behind_mac(mac, addresses, routes, neighbours) for mac, addresses in suspects.items()]
        # The two addresses of a router belong together if they have the same MAC address.
        with_macs = tuple((route, neighbours.get(route.gateway or b"")) for route in routes)
        if with_macs != self._last_routes:
            self._remote_places, self._last_routes = self._find_remote_places(with_macs), with_macs
        places += self._remote_places
        gaps = {}
        for place in places:
            for endpoint, clients in place.clients.items():
                if gap := next(self._gaps_of(endpoint, clients, place, neighbours), None):
                    gaps[endpoint.key] = gap
        return gaps

    def lost_denials(self, taken_from: Iterable[tuple[Endpoint, Endpoint]]) -> dict[str, str]:
        """Return the gaps of endpoints whose MAC addresses have taken addresses out of other endpoints.

        A short file may deny something to such an address, and have no address of the first endpoint.
        """
        gaps = {}
        for endpoint, other in taken_from:
            for statement in self._policy.selection(other).beyond(self._policy.selection(endpoint)):
                denies = statement.refuses and (statement.denials or statement.denied_names)
                # An endpoint with a network of the link gets such a file with that network.
                if statement.clients and denies and not self._is_listed_by_link(statement.clients, endpoint):
                    gaps[endpoint.key] = (
                        f"{endpoint.key} lacks the denials of {statement.place.file}, which lists its "
                        "machine in only one IP version: list its addresses of both versions there"
                    )
        return gaps

    def _is_listed_by_link(self, clients: Clients, endpoint: Endpoint) -> bool:
        return clients.include_any(prefix for prefix, owner in self._covering.items() if owner is endpoint)

    def _behind_mac(
        self,
        mac: bytes,
        addresses: Sequence[bytes],
        routes: Sequence[InsideRoute],
        neighbours: Mapping[bytes, bytes],
    ) -> _Place:
        """Return the place behind a shared MAC address, which has been seen with some addresses."""
        on_links = [route for route in routes if route.has_neighbours]
        gateways = {route.gateway for route in routes}
        interfaces: set[str] = set()
        clients: dict[Endpoint, list[Network]] = defaultdict(list)
        for address in addresses:
            endpoint, client = self._table.find(address), ip_network(address)
            # The router of a network is not one of its clients.
            if endpoint and endpoint in self._exposed and not (endpoint.is_wide and address in gateways):
                clients[endpoint].append(client)
                interfaces.update(route.interface for route in on_links if client.overlaps(route.network))
        networks = [route.network for route in on_links if route.interface in interfaces]
        # An address that nobody has now may be there too, and may be the twin of one in the other version.
        for endpoint, own in clients.items():
            unseen = (each for each in endpoint.prefixes if _may_be_anywhere(each, neighbours))
            own.extend(client for client in unseen if any(map(client.overlaps, networks)))
        return _Place(networks, clients, _why_mac_proves_nothing(mac, addresses, on_links), mac)

    def _find_remote_places(self, routes: Sequence[tuple[InsideRoute, bytes | None]]) -> list[_Place]:
        """Return the tunnels and the other routers. Each route comes with the MAC address of its gateway."""
        paths: dict[tuple[str, bytes | None], list[InsideRoute]] = defaultdict(list)
        for route, mac in routes:
            # A default route says nothing of where the clients are.
            if route.network.prefixlen and not route.has_neighbours:
                paths[route.interface, mac].append(route)
        by_network = self._clients_by_route({route.network for route, _ in routes}) if paths else {}
        places = []
        for (interface, _), path in paths.items():
            clients: dict[Endpoint, list[Network]] = defaultdict(list)
            networks = list(dict.fromkeys(route.network for route in path))
            for endpoint, client in (each for network in networks for each in by_network[network]):
                clients[endpoint].append(client)
            kind = "a tunnel" if path[0].gateway is None else "another router"
            places.append(_Place(networks, clients, f"it is behind {kind} on {interface}:"))
        return places

    def _clients_by_route(self, routed: set[Network]) -> dict[Network, set[tuple[Endpoint, Network]]]:
        """Return the exposed endpoints that have clients in each routed network, with those clients."""
        found: dict[Network, set[tuple[Endpoint, Network]]] = {network: set() for network in routed}
        for network in routed:
            if (owner := self._owner_of(network)) and owner in self._exposed:
                found[network].add((owner, network))
        lengths = prefix_lengths(routed)
        for endpoint in self._exposed:
            for prefix in endpoint.prefixes:
                if around := narrowest(prefix, routed, lengths):
                    found[around].add((endpoint, prefix))
        return found

    def _gaps_of(
        self, endpoint: Endpoint, clients: Sequence[Network], place: _Place, neighbours: Mapping[bytes, bytes]
    ) -> Iterator[str]:
        """Yield a sentence for each network into which some clients of an endpoint could escape."""
        for network in place.networks:
            owner = self._owner_of(network)
            if owner is None or not self._is_weaker(owner, endpoint):
                continue
            # One machine has several IPv6 addresses, so one IPv4 address is enough for those.
            of_version = [client for client in clients if client.version != network.version]
            needed = sum(client.num_addresses for client in of_version)
            if network.version == 4:
                needed = min(needed, 1)
            elif needed:
                needed += self._needed_by_other_parts(endpoint, place, neighbours)
            if needed and not self._has_enough(endpoint, needed, network.version, place, neighbours):
                state = "lacks its policy" if self._policy.selection(owner).deciding else "is unrestricted"
                version = f"IPv{network.version}"
                advice = f"add its {version} addresses"
                yield f"{endpoint.key} {state} over {version}, since {place.reason} {advice}"

    def _needed_by_other_parts(
        self, endpoint: Endpoint, place: _Place, neighbours: Mapping[bytes, bytes]
    ) -> int:
        """Count the IPv4 addresses of an endpoint's file that other endpoints have in a place without IPv6.

        For example, kids.yaml lists 10.2.0.6, 10.2.0.30 and fd00:2::6. If another file lists 10.2.0.6 too,
        the last two are left in one endpoint, and look like the addresses of a single machine.
        """
        own_networks = [prefix for prefix in endpoint.prefixes if prefix.num_addresses > 1]
        needed = 0
        for part in self._by_file.get(endpoint.short_file, ()):
            if part is endpoint:
                continue
            counts = {4: 0, 6: 0}
            for prefix in part.prefixes:
                is_counted_already = any(map(prefix.overlaps, own_networks))
                if not is_counted_already and place.may_have(prefix, neighbours):
                    counts[prefix.version] += prefix.num_addresses
            needed += max(0, counts[4] - counts[6])
        return needed

    def _has_enough(
        self, endpoint: Endpoint, needed: int, version: int, place: _Place, neighbours: Mapping[bytes, bytes]
    ) -> bool:
        """Tell whether an endpoint has some number of addresses of an IP version in a place."""
        # Those addresses may also have an endpoint of their own.
        twins = (each for each in self._by_only_version[version] if not self._is_weaker(each, endpoint))
        for prefix in (prefix for each in chain([endpoint], twins) for prefix in each.prefixes):
            if prefix.version == version and place.may_have(prefix, neighbours):
                needed -= prefix.num_addresses
            if needed <= 0:
                return True
        return False

    @cached_property
    def _by_only_version(self) -> dict[int, list[Endpoint]]:
        """The exposed endpoints that have only one IP version, by that version."""
        return {
            version: [each for each in self._exposed if each.versions == (version,)] for version in (4, 6)
        }

    @cached_property
    def _by_file(self) -> dict[str, list[Endpoint]]:
        """The exposed endpoints that each short file is around, by the name of that file."""
        found: dict[str, list[Endpoint]] = defaultdict(list)
        for endpoint in self._exposed:
            for name in endpoint.present_surroundings.files:
                found[name].append(endpoint)
        return found

    def _is_weaker(self, other: Endpoint, endpoint: Endpoint) -> bool:
        return allows_more(self._policy.selection(other), self._policy.selection(endpoint))


def _find_owner(
    table: EndpointTable, covering: Mapping[Network, Endpoint], network: Network
) -> Endpoint | None:
    return covering.get(network) or owner_of_network(table, network)


def _why_mac_proves_nothing(mac: bytes, addresses: Iterable[bytes], on_links: Sequence[InsideRoute]) -> str:
    """Return the `reason` of the place behind a MAC address that has addresses of several endpoints."""
    in_ipv4 = [ip_network(address) for address in addresses if len(address) == 4]
    links = {route.interface for route in on_links if any(map(route.network.overlaps, in_ipv4))}
    # A single machine on a trunk has one IPv4 address on each of its links.
    if len(links) > 1 and len(links) == len(in_ipv4):
        return f"its MAC address {mac.hex(':')} is on {' and '.join(sorted(links))}:"
    return f"other machines send with its MAC address {mac.hex(':')} too: connect it directly, or"


def _may_be_anywhere(prefix: Network, neighbours: Mapping[bytes, bytes]) -> bool:
    return prefix.num_addresses > 1 or prefix.network_address.packed not in neighbours


def allows_more(other: Selection, own: Selection) -> bool:
    """Tell whether the `other` policies may allow something that the `own` ones refuse."""
    has_other_names = any(statement.default_deny for statement in other.beyond(own))
    if own.is_enforced and (has_other_names or not other.is_enforced):
        return True
    denials = (each for each in own.beyond(other) if each.denials or each.denied_names)
    return not own.enforces_nothing and any(not statement.audit for statement in denials)
