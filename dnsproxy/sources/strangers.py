"""Queries of pods and containers that their source has not told of yet. They wait for it."""

from __future__ import annotations

import asyncio
import socket
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import host

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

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
        if self._releasing:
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

    def release_known(self, endpoints: EndpointTable) -> None:
        """Judge the queries whose senders have an endpoint now."""
        for sender in list(filter(endpoints.find, self._held)):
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


def _is_behind(sender: bytes, interfaces: Iterable[ManagedInterface]) -> bool:
    try:
        name = socket.if_indextoname(host.route_to(sender)[0])
    except OSError:
        return False
    return any(interface.hold and fnmatchcase(name, interface.name) for interface in interfaces)
