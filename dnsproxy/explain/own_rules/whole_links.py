"""Finds the interfaces behind which lie only the networks of one endpoint.

A rule for such an interface also catches a machine that takes another address, or begins to use IPv6. On any
other interface, it would cut off machines that no policy lists.

For example, a policy lists 10.88.0.0/24, which is the only route out of lan0. So a rule can name lan0. Once
a route to 10.99.0.0/24 or to fd00:88::/64 leads there too, the rule has to name the listed addresses.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.explain.why.judge import ANY_PUBLIC
from dnsproxy.linux import interfaces, routes

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.wire.addresses import Network


class Coverage(NamedTuple):
    """What a rule has to name, so that it matches all machines of an endpoint and no others."""

    interfaces: list[str]
    networks: list[Network]  # those that are not wholly behind these interfaces


def coverage(endpoint: Endpoint) -> Coverage:
    """Divide the networks of an endpoint by the present routes. This blocks."""
    listed = list(endpoint.prefixes)
    # The interface of a single machine or of a container may serve another one tomorrow.
    if endpoint.managed or all(network.num_addresses == 1 for network in listed):
        return Coverage([], listed)

    all_routes = routes.inside_routes(["*"])
    shared = {route.interface for route in all_routes if not _is_within(route.network, listed)}
    shared.update(map(interfaces.towards, ANY_PUBLIC.values()))  # 0.0.0.0/0 does not list the internet.
    whole = {route.interface for route in all_routes} - shared

    def needs_own_rule(network: Network) -> bool:
        # A default route overlaps every network, but says nothing about where that is.
        ways = {
            route.interface
            for route in all_routes
            if route.network.prefixlen and route.network.overlaps(network)
        }
        behind_whole = [route.network for route in all_routes if route.interface in whole]
        return not (ways <= whole and _is_within(network, behind_whole))

    return Coverage(sorted(whole), list(filter(needs_own_rule, listed)))


class OtherVersion(NamedTuple):
    """A network of the other IP version on the link of a listed one.

    `is_whole_link` says that all machines behind that interface are listed.
    """

    network: Network
    is_whole_link: bool


def other_version_beside(endpoint: Endpoint, source: bytes, interface: str) -> OtherVersion | None:
    """Return what the machines around an address of a listed network can use instead. This blocks."""
    address, listed = ip_address(source), endpoint.prefixes
    # A default route says nothing of where the clients are.
    ways = [route for route in routes.inside_routes([interface]) if route.network.prefixlen]
    own = [route for route in ways if route.network.version == address.version]
    around = [route for route in own if address in route.network]
    if not around:
        return None
    # Machines behind another router cannot use a network of the link itself, nor the reverse.
    is_direct = max(around, key=lambda route: route.network.prefixlen).gateway is None
    others = [route.network for route in ways if route not in own and (route.gateway is None) == is_direct]
    if not others:
        return None
    return OtherVersion(others[0], all(_is_within(route.network, listed) for route in own))


def _is_within(network: Network, others: Sequence[Network]) -> bool:
    return any(network[0] in other and network[-1] in other for other in others)
