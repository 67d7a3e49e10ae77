"""Finds the machines of the upstream servers on the inside links, whose own queries have to pass.

The settings have one address of a server, but it may ask in both IP versions (rules/upstream_queries.py). The
neighbour table ties the two together. A MAC address proves nothing if it stands for several machines, as that
of a router or a repeater does.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING

from dnsproxy.rules.compiled import version_of
from dnsproxy.rules.snapshot import ServerMachine

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from dnsproxy.linux.routes import InsideRoute


def on_links(servers: Collection[bytes], routes: Sequence[InsideRoute]) -> frozenset[bytes]:
    """Return those of some packed addresses that a neighbour on an inside link can have."""
    networks = [route.network for route in routes if route.has_neighbours]

    def is_on_link(server: bytes) -> bool:
        return any(ip_address(server) in network for network in networks)

    return frozenset(filter(is_on_link, servers))


def machines_of(
    servers: Collection[bytes],
    neighbours: Mapping[bytes, bytes],
    routes: Sequence[InsideRoute],
    former: Mapping[bytes, ServerMachine],
) -> dict[bytes, ServerMachine]:
    """Return the machine of each server that has one of its own. `neighbours` has the MAC addresses."""
    of_routers = {neighbours.get(route.gateway) for route in routes if route.gateway}
    found = {}
    for server in servers:
        mac = neighbours.get(server)
        if mac is None:
            if server in former:  # The kernel forgets an idle machine.
                found[server] = former[server]
            continue
        in_ipv4 = {
            address for address, each in neighbours.items() if each == mac and version_of(address) == 4
        }
        has_other_machines = len(in_ipv4) > 1 and not in_ipv4.issubset(servers)
        if not (has_other_machines or mac in of_routers):
            found[server] = ServerMachine(mac, frozenset(in_ipv4))
    return found
