"""Finds the MAC addresses of restricted endpoints that name only IP addresses.

A device whose Endpoint has only its IPv4 address would get out over IPv6, as a part of an unrestricted
network such as `everybody`. So would one that has taken a new IPv6 address. The neighbour table tells which
machine has the endpoint's address, and the endpoint gets that machine as if its document had `macs`.

A MAC address proves nothing if it stands for several machines, as that of a repeater or a router does.
"""

from __future__ import annotations

from collections import defaultdict
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.rules.compiled import version_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy

_Owners: TypeAlias = "Mapping[bytes, Endpoint | None]"  # the endpoint of each address of one MAC address

_REMEMBERED: Final = 1_024  # addresses that the neighbour table has forgotten
_ALL_OF_IPV6: Final = ip_network("::/0")


class FoundMachines(NamedTuple):
    """What the neighbour table says about the restricted endpoints."""

    macs: Mapping[Endpoint, tuple[bytes, ...]] = {}
    gaps: tuple[str, ...] = ()  # why an enforced endpoint is free in the other IP version
    bindings: Mapping[bytes, bytes] = {}  # the addresses that have led to `macs`, each with its MAC address
    shared: tuple[bytes, ...] = ()  # the addresses behind shared MAC addresses; some may be outdated


class Exposure:
    """The restricted `endpoints` whose machines could send from an address that no policy restricts."""

    def __init__(self, table: EndpointTable, policy: Policy, host_addresses: Collection[bytes]) -> None:
        self._table = table
        # An audited endpoint counts too, or its record would lack what it needs over the other IP version.
        restricted = set(filter(policy.restricts, table.endpoints))
        self._enforced = {each for each in restricted if not policy.selection(each).audited}
        self._free_networks = {each for each in table.endpoints if each.is_wide} - self._enforced

        addresses = map(ip_address, host_addresses)
        routed = {each.version for each in addresses if not (each.is_link_local or each.is_loopback)}
        self._free_versions = routed & {version for each in self._free_networks for version in each.versions}
        self.endpoints = set(filter(self._is_exposed, restricted))

    def _is_exposed(self, endpoint: Endpoint) -> bool:
        if endpoint.managed or endpoint.is_local or endpoint.is_host or not endpoint.prefixes:
            return False
        if 6 in self._free_versions and _ALL_OF_IPV6 not in endpoint.prefixes:
            return True
        return 4 in self._free_versions and 4 not in endpoint.versions

    def machines(
        self, neighbours: Mapping[bytes, bytes], gateways: frozenset[bytes], former: FoundMachines
    ) -> FoundMachines:
        """Return the machines of the endpoints. `neighbours` has the MAC address of each packed address."""
        # The kernel forgets an idle address, although its machine may be busy in the other IP version.
        remembered = dict(list(former.bindings.items())[-_REMEMBERED:])
        by_mac: dict[bytes, dict[bytes, Endpoint | None]] = defaultdict(dict)
        for address, mac in {**remembered, **neighbours}.items():
            if mac not in self._table.claims:
                by_mac[mac][address] = self._table.find(address)

        macs: dict[Endpoint, tuple[bytes, ...]] = defaultdict(tuple)
        bindings: dict[bytes, bytes] = {}
        gaps: set[str] = set()
        shared: list[bytes] = []
        for mac, owners in sorted(by_mac.items()):
            endpoint = self._only_owner(owners) if gateways.isdisjoint(owners) else None
            if endpoint is not None:
                macs[endpoint] += (mac,)
                bindings |= {address: mac for address, owner in owners.items() if owner is endpoint}
            elif self.endpoints.intersection(owners.values()):
                present = {address: owner for address, owner in owners.items() if address in neighbours}
                gaps.update(self._gaps(mac, present, gateways))
                shared += present
        return FoundMachines(dict(macs), tuple(sorted(gaps)), bindings, tuple(shared))

    def _only_owner(self, owners: _Owners) -> Endpoint | None:
        """Return the exposed endpoint of a MAC address, if that belongs to a single machine."""
        named = {owner for owner in owners.values() if owner and owner not in self._free_networks}
        candidates = named or self.endpoints.intersection(owners.values())  # The latter are audited networks.
        if len(candidates) != 1 or not candidates <= self.endpoints:
            return None
        (endpoint,) = candidates
        # One machine has many IPv6 addresses, but a second IPv4 address is a sign of a second machine.
        in_ipv4 = [owner for address, owner in owners.items() if version_of(address) == 4]
        if 4 in endpoint.versions:
            return endpoint if all(owner is endpoint for owner in in_ipv4) else None
        return endpoint if len(in_ipv4) <= 1 else None

    def _gaps(self, mac: bytes, owners: _Owners, gateways: frozenset[bytes]) -> Iterator[str]:
        """Yield a sentence for each enforced endpoint behind a shared MAC address that can get out."""
        enforced = {address: owner for address, owner in owners.items() if owner in self._enforced}
        for address, endpoint in enforced.items():
            if endpoint not in self.endpoints or (endpoint.is_wide and address in gateways):
                continue  # The router of a network is not one of its clients.
            for version in self._free_versions.difference(endpoint.versions, map(version_of, enforced)):
                yield (
                    f"{endpoint.key} is unrestricted over IPv{version}, since other machines send with its "
                    f"MAC address {mac.hex(':')} too: connect it directly, or add its IPv{version} addresses"
                )
