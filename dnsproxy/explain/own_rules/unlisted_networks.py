"""Finds the networks of the other IP version from which listed machines can send too.

A file lists addresses, but its author means machines. If it lists 10.88.0.5, and lan0 has both 10.88.0.0/24
and fd00:88::/64, that machine can leave over IPv6, where rules about its IPv4 address do not see it.

What we know of such a packet depends on how much of the link is listed:

- If all machines of the link are listed, any address of the other network will do as its source.
- Otherwise the rules may refuse just the right addresses. If the file lists the machine singly, the neighbour
  table may have its MAC address, and the other addresses that it uses with that. Those are tried first. Then
  comes a packet without a known source, which passes for certain only if no rule looks at its source.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cache, cached_property
from ipaddress import ip_address
from itertools import product
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.explain.own_rules.senders import ANY_PORTS, forwards, inner_addresses
from dnsproxy.explain.own_rules.whole_links import is_within
from dnsproxy.linux import interfaces, routes, rtnetlink
from dnsproxy.rules.compiled import version_of
from dnsproxy.wire.addresses import inside

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.linux.routes import InsideRoute
    from dnsproxy.nftables.evaluation import Packet
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.wire.addresses import Network


class UnlistedNetwork(NamedTuple):
    """A network that an endpoint does not list, although its machines can have addresses there."""

    network: Network
    strangers: list[Packet]  # their first packets from there to the targets
    is_whole_link: bool  # All machines behind the interface belong to the endpoint.
    macs: dict[bytes, bytes]  # the known MAC addresses of the endpoint's machines, by their listed addresses


class LinkNetworks:
    """The networks behind the interfaces at one moment. Its methods block."""

    def __init__(self) -> None:
        self._routes: dict[str, list[InsideRoute]] = {}
        self._forwards = cache(forwards)

    def beside(
        self, endpoint: Endpoint, packet: Packet, targets: Sequence[bytes]
    ) -> Iterator[UnlistedNetwork]:
        """Yield the unlisted networks from which the sender of a packet has a route to some targets.

        The targets have the other IP version than the packet.
        """
        # A MAC address stands for both IP versions, and a container has only the addresses that it is given.
        if packet.mac in endpoint.macs or endpoint.managed or packet.hook != "forward":
            return
        source, version = ip_address(packet.source), version_of(targets[0])
        of_link = self._routes_of(packet.incoming)
        same_version = [route for route in of_link if route.network.version == source.version]
        around_source = [route for route in same_version if source in route.network]
        if not around_source or not self._forwards(version, packet.incoming):
            return

        is_whole_link = all(is_within(route.network, endpoint.prefixes) for route in same_version)
        other_version = [route for route in of_link if route.network.version == version]
        listed = [prefix for prefix in endpoint.prefixes if prefix.version == version]
        lists_both = any(route.network.overlaps(prefix) for route, prefix in product(other_version, listed))
        # A file that lists both versions on this link has said which addresses its machines have. But a
        # machine takes an IPv6 address from each prefix, so a whole link has to be closed in all of them.
        may_have_any = not lists_both or (version == 6 and is_whole_link)
        macs = self._macs_of(endpoint, packet.version)
        model = packet._replace(mac=macs.get(packet.source, b""))
        own_route = max(around_source, key=lambda route: route.network.prefixlen)

        for route in other_version:
            # Machines behind another router cannot use a network of the link itself, nor the reverse.
            is_reachable = (route.gateway is None) == (own_route.gateway is None)
            if not is_reachable or is_within(route.network, listed):
                continue
            in_use = self._unlisted_addresses(model.mac, route.network, endpoint)
            trials = [_strangers_from(address, model, targets) for address in in_use]
            if may_have_any:
                from_any = _strangers_from(inner_addresses(route.network)[0], model, targets)
                if not is_whole_link:  # That address has chosen the route, but may be another machine's.
                    from_any = [stranger._replace(source=b"") for stranger in from_any]
                trials.append(from_any)
            for strangers in filter(None, trials):
                yield UnlistedNetwork(route.network, strangers, is_whole_link, macs)

    def _unlisted_addresses(self, mac: bytes, network: Network, endpoint: Endpoint) -> Iterator[bytes]:
        """Yield the addresses that a machine uses in a network, and that its endpoint lacks."""
        for address in sorted(self._addresses_with[mac, network.version]):
            if ip_address(address) in network and not inside(address, endpoint.prefixes):
                yield address

    def _routes_of(self, interface: str) -> list[InsideRoute]:
        if interface not in self._routes:
            # A default route says nothing of where the clients are.
            found = routes.inside_routes([interface])
            self._routes[interface] = [route for route in found if route.network.prefixlen]
        return self._routes[interface]

    def _macs_of(self, endpoint: Endpoint, version: int) -> dict[bytes, bytes]:
        """Return the MAC addresses of the machines that are listed singly in one IP version."""
        listed = {each[0].packed for each in endpoint.prefixes if each.num_addresses == 1}
        macs = {}
        for address in listed & self._mac_at.keys():
            mac = self._mac_at[address]
            # A repeater sends with one MAC address for several machines, and a rule would hit all of them.
            if version_of(address) == version and self._addresses_with[mac, version] <= listed:
                macs[address] = mac
        return macs

    @cached_property
    def _mac_at(self) -> dict[bytes, bytes]:
        return {entry.address: entry.mac for entry in rtnetlink.neighbours() if entry.mac}

    @cached_property
    def _addresses_with(self) -> defaultdict[tuple[bytes, int], set[bytes]]:
        """The addresses of the neighbours, by MAC address and IP version."""
        found = defaultdict(set)
        for address, mac in self._mac_at.items():
            found[mac, version_of(address)].add(address)
        return found


def _strangers_from(source: bytes, model: Packet, targets: Sequence[bytes]) -> list[Packet]:
    """Return the packets from an address to some targets, if this host would route them away."""
    strangers = []
    for target in targets:
        # The route may depend on the source, as it does for a delegated prefix on OpenWrt.
        outgoing = interfaces.towards(target, source=source, incoming=model.incoming)
        if outgoing not in ("", model.incoming):
            stranger = model._replace(version=version_of(source), source=source, target=target)
            strangers.append(stranger._replace(outgoing=outgoing, port=ANY_PORTS[0]))
    return strangers
