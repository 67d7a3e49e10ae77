"""Finds the devices for which this host is the DNS server but not the router, so that no firewall sees them.

They are behind the uplink. So are the clients of a router with one interface, and we cannot see the routes of
a client. A device therefore counts only with evidence that this host does not forward for it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from ipaddress import ip_address
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.explain.why.judge import ANY_PUBLIC
from dnsproxy.explain.why.surroundings import forwarding_off
from dnsproxy.linux import interfaces, rtnetlink
from dnsproxy.rules.compiled import version_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.explain.daemon import Daemon

ONLY_NAMES: Final = "this host is not its router, so only names are blocked"
_MOST_DEVICES: Final = 250  # whose routes are looked up
_MOST_ADDRESSES: Final = 16  # of one device


class _Uplink(NamedTuple):
    route: rtnetlink.Route
    forwards: bool


async def find_unrouted(daemon: Daemon) -> set[str]:
    """Return the keys of these endpoints. OSError if the kernel does not answer."""
    inside = daemon.settings.firewall.inside
    uplinks = await asyncio.to_thread(_read_uplinks, inside) if daemon.surroundings.has_kernel else {}
    if not uplinks:
        return set()
    devices = _addresses_of_devices(daemon)
    # Whoever has set `firewall.inside` and forwarding may have a router whose clients are yet to come.
    if inside and any(uplink.forwards for uplink in uplinks.values()):
        devices = {key: devices[key] for key in devices.keys() & daemon.exchange.clients.heard}
    unrouted = (key for key, addresses in devices.items() if _is_unrouted(addresses, uplinks))
    return await asyncio.to_thread(lambda: set(unrouted))


def _read_uplinks(inside: Sequence[str]) -> dict[int, _Uplink]:
    """Return the uplink of each IP version, or nothing if clients may pass this host by one of them."""
    uplinks = {}
    for version, address in ANY_PUBLIC.items():
        if not (name := interfaces.towards(address)):
            continue
        if inside and not interfaces.matches(name, inside):  # The clients have a link of their own.
            return {}
        route, links = rtnetlink.route_to(address), rtnetlink.links()
        if sum(link.bridge == route.link for link in links) > 1:  # A bridge needs no forwarding.
            return {}
        # A pod inherits forwarding from its node, so there the setting means nothing until it is used.
        forwards = not any(forwarding_off(version, name))
        is_container = any(link.name == name and link.peer_namespace is not None for link in links)
        if forwards and (not is_container or _has_forwarded(version)):
            return {}
        uplinks[version] = _Uplink(route, forwards)
    return uplinks


def _has_forwarded(version: int) -> bool:
    """Tell whether this network namespace has ever routed a packet."""
    if version == 6:
        words = Path("/proc/thread-self/net/snmp6").read_text().split()
        return words[words.index("Ip6OutForwDatagrams") + 1] != "0"
    names, counts, *_ = map(str.split, Path("/proc/thread-self/net/snmp").read_text().splitlines())
    return counts[names.index("ForwDatagrams")] != "0"


def _addresses_of_devices(daemon: Daemon) -> dict[str, list[bytes]]:
    """Return the addresses from which each device has asked, and one from each of its networks."""
    table, found = daemon.endpoints(), {}
    asked_from = defaultdict(list)
    for client in chain.from_iterable(known.values() for known in daemon.exchange.clients.known):
        if client.view is not None:
            asked_from[client.view.endpoint.key].append(client.source)
    devices = (each for each in table.endpoints if not (each.is_host or each.is_local or each.managed))
    for device in islice(devices, _MOST_DEVICES):
        middles = (prefix[prefix.num_addresses // 2].packed for prefix in device.prefixes if prefix.prefixlen)
        addresses = islice(
            chain(middles, table.neighbours_of(device), asked_from[device.key]), _MOST_ADDRESSES
        )
        found[device.key] = [address for address in addresses if not ip_address(address).is_link_local]
    return found


def _is_unrouted(addresses: Sequence[bytes], uplinks: dict[int, _Uplink]) -> bool:
    """Tell whether the routes show it for some address of a device, and contradict it for none."""
    results = []
    for address in addresses:
        route, uplink = rtnetlink.route_to(address), uplinks.get(version_of(address))
        if route.link and uplink:
            # Its packets would have to come from our own router, only to be sent back there.
            is_behind_router = bool(route.gateway) and route == uplink.route
            results.append(is_behind_router or (route.link == uplink.route.link and not uplink.forwards))
    return bool(results) and all(results)
