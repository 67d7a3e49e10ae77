"""systemd's own packet filter for a service: IPAddressDeny= and IPAddressAllow=.

It sees a query after NAT has sent it to the proxy on the loopback, and the reply with the address of the
server that was asked. So a service has DNS only if the filter lets both addresses pass.
"""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import systemd

if TYPE_CHECKING:
    from collections.abc import Sequence

PROPERTIES: Final = "IPAddressAllow", "IPAddressDeny"
_PROXY: Final = {4: "127.0.0.1", 6: "::1"}


class IpFilter(NamedTuple):
    """The lists of a service, together with those of its slices."""

    allowed: list[IPv4Network | IPv6Network]
    denied: list[IPv4Network | IPv6Network]

    def passes(self, text: str) -> bool:
        """Tell whether the service can exchange packets with an address."""
        address = ip_address(text)
        if any(address in network for network in self.allowed):
            return True
        return not any(address in network for network in self.denied)

    def missing_for_dns(self, servers: Sequence[str]) -> list[str]:
        """Return the fewest addresses that would have to be allowed for queries to one of the servers."""
        is_offline = ip_network("0.0.0.0/0") in self.denied and all(each.is_loopback for each in self.allowed)
        if is_offline and not any(map(self.passes, servers)):
            return []  # The service is meant to reach neither another machine nor a DNS server.
        choices = []
        for server in servers or [_PROXY[4]]:
            address = ip_address(server.partition("%")[0])
            needed = dict.fromkeys((_PROXY[address.version], str(address)))
            choices.append([each for each in needed if not self.passes(each)])
        return min(choices, key=len)


def of_service(shown: systemd.Properties, slice_path: str) -> IpFilter:
    """Return the filter that a service with these properties has in a slice. This blocks."""
    found = IpFilter([], [])
    slices = systemd.show(["-.slice", *slice_path.split("/")], PROPERTIES)
    for properties in shown, slices:
        found.allowed.extend(map(_network, systemd.words(properties, "IPAddressAllow")))
        found.denied.extend(map(_network, systemd.words(properties, "IPAddressDeny")))
    return found


def _network(text: str) -> IPv4Network | IPv6Network:
    return ip_network(text, strict=False)
