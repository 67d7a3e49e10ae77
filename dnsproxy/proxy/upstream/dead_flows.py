"""Finds *dead flows*: UDP sockets whose datagrams no longer reach their server.

A NAT keeps the translation of a source port for as long as that port is used, even if it leads to a pod that
has gone. Only a new port helps then. But each further port of a query is a further chance for a forger, and
any client can ask for a slow name. So a socket counts as dead only if a probe on it gets no reply either.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from dnsproxy.proxy.upstream.flight import Flight
    from dnsproxy.proxy.upstream.servers import Channel

SILENCE: Final = 0.5  # seconds without a reply before a socket's probe, and again after its reply was due
RENEWAL_PAUSE: Final = 10.0  # seconds from one renewal of a server's sockets to the next, at least


class DeadFlows:
    """The sockets that are in doubt. `attempt` is the time that a server has for a query."""

    def __init__(self, attempt: float) -> None:
        self._attempt = attempt
        self._probed_at: dict[Channel, float | None] = {}  # None until the socket's probe leaves

    def doubt(self, flight: Flight) -> None:
        """Note the sockets on which a flight has waited for an attempt in vain."""
        query = flight.queries[0]
        if query.server and not query.client.trusted:  # Only the operator's servers get probes.
            return
        for channel, ident in flight.sent:
            if not channel.stream and channel.pending.get(ident) is flight:
                self._probed_at.setdefault(channel, None)

    def check(self, now: float) -> list[Channel]:
        """Renew the sockets of each server that has a dead one. Return the sockets to probe now."""
        to_probe = []
        for channel, probed_at in list(self._probed_at.items()):
            server = channel.server
            is_alive = max(channel.answered_at, channel.heard_at) > (probed_at or now) - SILENCE
            is_in_use = channel in server.udp or (channel.pending and not channel.is_superseded)
            # Slow names raise the usual time, and must not delay the renewal beyond a query's last turn.
            usual = server.round_trips.usual
            round_trip = self._attempt if usual is None else min(usual, self._attempt)
            if is_alive or not is_in_use or now - server.sockets_renewed_at < RENEWAL_PAUSE:
                del self._probed_at[channel]
            elif probed_at is None:
                self._probed_at[channel] = now
                to_probe.append(channel)
            elif now >= probed_at + round_trip + SILENCE:
                server.sockets_renewed_at = now
                server.on_dead_flow(server)
        return to_probe
