"""Finds restricted devices whose packets arrive on an interface that `firewall.inside` lacks.

The evidence is the kernel's neighbour table and its routes. A query alone is none, since anybody can forge
its sender. The uplink does not count: the route to a device that is gone leads there, and the devices on that
link do not need this host to get out. `unrouted.py` finds those of them that certainly take another way.
"""

from __future__ import annotations

import asyncio
from ipaddress import ip_address
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import Finding
from dnsproxy.explain.status.findings import ROUTE_THEM
from dnsproxy.explain.status.unrouted import ONLY_NAMES, find_unrouted
from dnsproxy.explain.why.judge import ANY_PUBLIC
from dnsproxy.explain.why.surroundings import forwarding_off
from dnsproxy.linux import interfaces, rtnetlink
from dnsproxy.rules.compiled import version_of
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.rules.endpoints import Endpoint

_TUNNELS: Final = ("wireguard", "tun", "ovpn", "ppp")  # kinds of interfaces that have no neighbours
_MOST_ROUTES: Final = 1_000  # that are looked up for devices behind tunnels and other routers


class Outsider(NamedTuple):
    """An address of a restricted endpoint, and the interface behind which it is."""

    endpoint: str
    address: bytes
    interface: str  # This and the address are empty if this host is not its router.

    def finding(self) -> Finding:
        """Return what is wrong, and what to do about it."""
        reason, fix = ONLY_NAMES, ROUTE_THEM
        if self.interface:
            address = to_text(self.address)
            reason = f"{address} is behind the interface {self.interface}, which `firewall.inside` lacks"
            fix = f"add {self.interface} to `firewall.inside`, and restart dnsproxy"
        message = f"{self.endpoint} is outside the firewall: {reason}"
        return Finding("outside-firewall", "critical", self.endpoint, message, fix)


async def find_outsiders(daemon: Daemon) -> dict[str, Outsider]:
    """Return the outsiders by the keys of their endpoints. OSError if the kernel does not answer."""
    inside = daemon.settings.firewall.inside
    if not inside or daemon.manager.governor.firewall is None:
        return {}
    covered = [*inside, *(interface.name for interface in daemon.plan.force.interfaces)]
    unlisted, neighbours, leads_further = await asyncio.to_thread(_read_unlisted, covered)
    suspects = list(_among_neighbours(daemon, neighbours))
    remote = list(islice(_first_addresses(daemon), _MOST_ROUTES)) if leads_further else []
    found = await asyncio.to_thread(_confirm_by_routes, unlisted, suspects, remote)
    if unrouted := await find_unrouted(daemon):
        for endpoint in daemon.endpoints().endpoints:
            if endpoint.key in unrouted and _is_restricted_device(daemon, endpoint):
                found[endpoint.key] = Outsider(endpoint.key, address=b"", interface="")
    return found


def _read_unlisted(
    covered: Sequence[str],
) -> tuple[dict[int, rtnetlink.Link], list[rtnetlink.Neighbour], bool]:
    """Return the other interfaces by number, their neighbours, and whether they lead to further devices."""
    ignored = ["lo", *covered, *map(interfaces.towards, ANY_PUBLIC.values())]
    unlisted = {}
    for link in rtnetlink.links():
        # The ports of a bridge are skipped, because their devices are neighbours of the bridge itself.
        if not link.bridge and not interfaces.matches(link.name, ignored):
            unlisted[link.number] = link
    if not unlisted:
        return {}, [], False
    neighbours = [entry for entry in rtnetlink.neighbours() if entry.mac and entry.link in unlisted]
    has_tunnel = any(link.kind in _TUNNELS for link in unlisted.values())
    has_router = any(route.gateway for number in unlisted for route in rtnetlink.routes(number))
    return unlisted, neighbours, has_tunnel or has_router


def _is_restricted_device(daemon: Daemon, endpoint: Endpoint) -> bool:
    if endpoint.is_host or endpoint.is_local or endpoint.managed:
        return False
    selection = daemon.plan.policy.selection(endpoint)
    return selection.restricted and not selection.only_records


def _among_neighbours(
    daemon: Daemon, neighbours: list[rtnetlink.Neighbour]
) -> Iterator[tuple[str, rtnetlink.Neighbour]]:
    """Yield the neighbours that are restricted devices, each with the key of its endpoint."""
    table = daemon.endpoints()
    for neighbour in neighbours:
        endpoint = table.claims.get(neighbour.mac or b"") or table.find(neighbour.address)
        if endpoint is None or not _is_restricted_device(daemon, endpoint):
            continue
        # An endpoint for everybody also has the machines of networks that are left out on purpose.
        is_for_everybody = any(prefix.prefixlen == 0 for prefix in endpoint.prefixes)
        has_asked = any(neighbour.address in known for known in daemon.exchange.clients.known)
        if (has_asked or not is_for_everybody) and not ip_address(neighbour.address).is_link_local:
            yield endpoint.key, neighbour


def _first_addresses(daemon: Daemon) -> Iterator[tuple[str, bytes]]:
    """Yield the first address of each network of the restricted devices, to look up the route to it."""
    for endpoint in daemon.endpoints().endpoints:
        if _is_restricted_device(daemon, endpoint):
            for prefix in endpoint.prefixes:
                if prefix.prefixlen and not prefix.is_link_local:
                    yield endpoint.key, prefix.network_address.packed


def _confirm_by_routes(
    unlisted: dict[int, rtnetlink.Link],
    neighbours: list[tuple[str, rtnetlink.Neighbour]],
    remote: list[tuple[str, bytes]],
) -> dict[str, Outsider]:
    """Keep the addresses whose routes lead to an unlisted interface that forwards packets."""
    found: dict[str, Outsider] = {}
    present = {(key, neighbour.address): unlisted[neighbour.link] for key, neighbour in neighbours}
    for key, address in (*present, *remote):
        if key in found:
            continue
        route = rtnetlink.route_to(address)
        link, seen_on = unlisted.get(route.link), present.get((key, address))
        if seen_on and route.link and seen_on.macvlan_parent == route.link:
            link = link or seen_on  # Its packets arrive at the macvlan, and the replies leave by the parent.
        if link is None:
            continue
        # On the link itself, a device that is no neighbour is switched off.
        may_be_there = seen_on or route.gateway or link.kind in _TUNNELS
        if may_be_there and not any(forwarding_off(version_of(address), link.name)):
            found[key] = Outsider(key, address, link.name)
    return found
