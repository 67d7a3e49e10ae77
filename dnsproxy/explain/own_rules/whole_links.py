"""Finds the interfaces behind which lie only the networks of one endpoint.

A rule for such an interface also catches a machine that takes another address, or begins to use IPv6. On any
other interface, it would cut off machines that no policy lists.

For example, a policy lists 10.88.0.0/24, which is the only route out of lan0. So a rule can name lan0. Once
a route to 10.99.0.0/24 or to fd00:88::/64 leads there too, the rule has to name the listed addresses.
"""

from __future__ import annotations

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
    shared = {route.interface for route in all_routes if not is_within(route.network, listed)}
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
        return not (ways <= whole and is_within(network, behind_whole))

    return Coverage(sorted(whole), list(filter(needs_own_rule, listed)))


def is_within(network: Network, others: Sequence[Network]) -> bool:
    """Tell whether one of some networks has all addresses of another."""
    return any(network[0] in other and network[-1] in other for other in others)
