"""Limits how long we use the answers that a later server has given in the place of a private one.

Such a server, a *substitute*, lacks the inner names and the filters of those that are written before it. That
also holds if it is private itself, as a home router behind a Pi-hole is.
"""

from __future__ import annotations

from itertools import takewhile
from math import inf
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from dnsproxy.proxy.upstream.flight import Flight
    from dnsproxy.proxy.upstream.servers import Server

FRESH_FOR: Final = 30  # seconds


class Substitutes:
    """Decides that for all routes whose servers are asked in their written order."""

    def __init__(self) -> None:
        self.absent_servers: set[Server] = set()  # They were down when a substitute answered.
        self._returned_at = -inf

    def note_answer(self, flight: Flight, server: Server, written: tuple[Server, ...]) -> int | None:
        """Return for how many seconds at most a server's answer is fresh, or None if its TTL decides."""
        if server not in written[1:]:
            return None
        limit = None
        earlier_servers = written[: written.index(server)]
        for private in takewhile(lambda each: each.is_private, earlier_servers):
            # A server that has only inner names gives an error for all others, and is not away.
            has_replied = any(channel.server is private for channel in flight.error_channels)
            if private.is_down:  # That may last for days, so the cache works as usual until it returns.
                self.absent_servers.add(private)
            elif not has_replied:
                limit = FRESH_FOR
        return limit

    def take_return(self, now: float) -> bool:
        """Tell, once, that an absent server is back, so that the cache has to become stale."""
        returned = {server for server in self.absent_servers if not server.is_down}
        # An overloaded server comes and goes every few seconds, and would leave us without a cache.
        if not returned or now - self._returned_at < FRESH_FOR:
            return False
        self.absent_servers -= returned
        self._returned_at = now
        return True
