"""Senders without an endpoint. The queries of pods and containers wait until their source knows them."""

from __future__ import annotations

import asyncio
import socket
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import host, uplinks, veths
from dnsproxy.linux.interfaces import is_inside

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from dnsproxy.rules.endpoints import EndpointTable, ManagedInterface

HOLD: Final = 8.0  # seconds; a resolver's first try has ended by then, and its second one waits again
SENDERS: Final = 256
QUERIES: Final = 32  # of one sender


class HeldQueries:
    """The queries that wait, by sender. Each is a function that judges it again, and takes the time."""

    def __init__(self, seconds: float = HOLD) -> None:
        self._seconds = seconds
        self._held: dict[bytes, tuple[asyncio.TimerHandle, list[Callable[[float], None]]]] = {}
        self._releasing = False

    def hold(
        self, sender: bytes, judge: Callable[[float], None], interfaces: Iterable[ManagedInterface]
    ) -> bool:
        """Keep a query from behind one of the interfaces. False if it has waited, or if there is no room."""
        if self._releasing:  # This query is being judged after its wait, and must not wait again.
            return False
        if sender not in self._held:
            if not _is_behind(sender, interfaces):
                return False
            if len(self._held) >= SENDERS:
                self._release(next(iter(self._held)))
            self._held[sender] = (
                asyncio.get_running_loop().call_later(self._seconds, self._release, sender),
                [],
            )
        _, queries = self._held[sender]
        if len(queries) >= QUERIES:
            return False
        queries.append(judge)
        return True

    def release_known(self, endpoints: EndpointTable, interfaces: Sequence[ManagedInterface] = ()) -> None:
        """Judge the queries whose senders have an endpoint now."""
        for sender in list(filter(endpoints.find, self._held)):
            if not is_newcomer(sender, endpoints, interfaces):
                self._release(sender)

    def _release(self, sender: bytes) -> None:
        timer, queries = self._held.pop(sender)
        timer.cancel()
        self._releasing = True
        try:
            for judge in queries:
                judge(asyncio.get_running_loop().time())
        finally:
            self._releasing = False


def is_on_internet(inside: Sequence[str], sender: bytes) -> bool:
    """Tell whether a sender with a public address is outside our networks. `inside` is `firewall.inside`."""
    # Other customers of the provider can be on the uplink's own network.
    return uplinks.takes_default_route(sender) or (bool(inside) and not is_inside(sender, inside))


def is_newcomer(sender: bytes, endpoints: EndpointTable, interfaces: Sequence[ManagedInterface]) -> bool:
    """Tell whether a sender in the network of an endpoint may be a container that is not known yet.

    The firewall has the same rule (firewall/managed.py). Unlike the proxy, it sees the port of a packet.
    """
    holding = [interface for interface in interfaces if interface.holds_newcomers]
    endpoint = endpoints.find(sender) if holding else None
    if endpoint is None or endpoint is endpoints.host or sender in endpoint.single_addresses:
        return False
    bridge, routed = _way_to(sender)
    others = next((interface.others for interface in holding if fnmatchcase(bridge, interface.name)), None)
    if others is None or routed:  # A container would be directly on one of these bridges.
        return False
    if bridge not in others.bridges:  # The bridge has only containers.
        return True
    # The bridge also has other machines, which must not wait. Only a look at its veths tells them apart.
    candidates = (veth for veth in veths.scan() if veth.master == bridge and veth.number not in others.veths)
    return any(sender in veth.addresses for veth in candidates)


def _is_behind(sender: bytes, interfaces: Iterable[ManagedInterface]) -> bool:
    name, _ = _way_to(sender)
    return any(interface.hold and fnmatchcase(name, interface.name) for interface in interfaces)


def _way_to(sender: bytes) -> tuple[str, bool]:
    """Return the name of the interface towards a sender, or "", and whether a router is in between."""
    try:
        link, routed = host.route_to(sender)
        return socket.if_indextoname(link), routed
    except OSError:
        return "", False
