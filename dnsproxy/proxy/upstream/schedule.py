"""Which upstream server is asked, and when. flights.py does the sending; docs/design/servers.md has reasons.

The servers of a flight take turns, each for `attempt` seconds. An answer that is merely later than usual can
bring an *early step* within a turn:

    with `repeats_early`   the same datagram goes to the same server once more
    with `fastest_first`   the next server is asked at once; only when all were asked does the repeat follow
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.proxy.upstream.flight import Flight
    from dnsproxy.proxy.upstream.servers import Channel, Server

SHORTEST_PATIENCE: Final = 0.05  # seconds before which no answer is late
FIRST_PATIENCE: Final = 0.4  # the same for a server that has not been measured yet
REPEAT_BURST: Final = 20  # early repeats that a server can get without answering in between
REPEATS_PER_ANSWER: Final = 0.5  # In the long run, at most one query in three is repeated early.
REFUSAL_DEBT: Final = 100  # what a server owes if it refuses queries after early repeats
FREE_REPEAT_AFTER: Final = 5.0  # seconds without an early repeat, after which one is sent despite any debt
PROBE_INTERVAL: Final = 3.0  # seconds between two probes that only measure a server
OVERTAKEN_INTERVAL: Final = 0.3  # the same after another server has answered in its place
RANK_INTERVAL: Final = 0.1  # seconds for which an order is used without a new comparison
CLEAR_GAIN: Final = 0.01  # A server moves up only if that saves so many seconds,
CLEAR_RATIO: Final = 0.8  # and leaves at most this part of the wait.


class EarlyStep(NamedTuple):
    """What a flight does before its turn is over."""

    due_at: float
    repeat_to: Server | None = None  # With None, the next server is asked.


NO_STEP: Final = EarlyStep(inf)


@dataclass(slots=True)
class _Ranking:
    servers: tuple[Server, ...]  # the best one first
    valid_until: float = -inf


class Schedule:
    """The choices for all flights. It keeps nothing about a client or a name."""

    def __init__(self, *, attempt: float, fastest_first: bool) -> None:
        self.fastest_first = fastest_first
        self._attempt = attempt
        self._rankings: dict[tuple[Server, ...], _Ranking] = {}  # by the servers in their written order
        self._in_use: dict[tuple[Server, ...], None] = {}  # the routes with queries since the last tick

    # -- which server -----------------------------------------------------------------------------------

    def best_first(self, written: tuple[Server, ...], now: float, *, measure: bool) -> tuple[Server, ...]:
        """Return the servers of a route by their rank. With `measure`, they get the probes that are due."""
        if len(written) <= 1:
            return written
        if measure:
            self._in_use[written] = None
        ranking = self._rankings.get(written)
        if ranking is None:
            ranking = self._rankings[written] = _Ranking(written)
        if now >= ranking.valid_until:
            ranking.servers = _ranked(ranking.servers, now)
            ranking.valid_until = now + RANK_INTERVAL
        return ranking.servers

    def forget_routes(self) -> None:
        """Start again from the written orders. The servers keep their measurements."""
        self._rankings.clear()
        self._in_use.clear()

    def servers_to_measure(self, now: float) -> Iterator[Server]:
        """Yield the servers whose next probe is due, on the routes that clients have just used."""
        routes, self._in_use = self._in_use, {}
        for servers in routes:
            for server in servers:
                if server.failures or now < server.paused_until:  # It has a schedule of probes already.
                    continue
                interval = OVERTAKEN_INTERVAL if server.overtaken_at > server.probed_at else PROBE_INTERVAL
                if now - server.probed_at < interval:
                    continue
                if not server.round_trips.awaits_probe:
                    yield server
                elif server.round_trips.has_lost_last_probe(now):
                    server.failed(now)  # No query waits for it long enough to find out that it is down.

    def owes_probe_after_overtaking(self, server: Server) -> bool:
        """Tell whether a server has been overtaken lately, and now owes the reply to a probe."""
        return server.probed_at - server.overtaken_at < PROBE_INTERVAL and server.round_trips.awaits_probe

    def note_answer(self, flight: Flight, channel: Channel, now: float) -> None:
        """Measure the server that has answered a flight."""
        server = channel.server
        first_channel, asked_at = flight.transmissions[0]
        was_repeated = False
        if len(flight.transmissions) > 1:
            # An answer does not tell which of two equal datagrams it belongs to. If the first one was lost,
            # this time is too long, which the median tolerates. Too short a time would cause more repeats.
            times = flight.times_on(channel)
            asked_at, was_repeated = times[0], len(times) > 1
            if self.fastest_first and first_channel.server is not server:
                self._note_overtaken(flight, first_channel.server, now)

        if channel.stream:  # A handshake is no part of the round trip.
            asked_at = max(asked_at, channel.connected_at)
        server.round_trips.note_answer(now - asked_at)
        if was_repeated:
            server.has_open_repeat = False
        elif server.repeat_debt:
            server.repeat_debt -= REPEATS_PER_ANSWER

    def _note_overtaken(self, flight: Flight, server: Server, now: float) -> None:
        """Have a server probed soon. The name may be to blame, so this alone does not change its rank."""
        if flight.queries[0].is_from_client:
            server.overtaken_at = now
            self._in_use[flight.servers] = None

    # -- when -------------------------------------------------------------------------------------------

    def early_step(self, flight: Flight, now: float) -> EarlyStep:
        """Return the next early step of a flight that has been sent."""
        last_channel, sent_at = flight.transmissions[-1]
        server = last_channel.server
        if self.fastest_first:
            if not flight.has_asked_all:
                return EarlyStep(sent_at + _patience(server.round_trips.probed))
            server = next(filter(flight.awaits, flight.servers), server)  # the best one that may still answer

        if flight.stream or not flight.awaits(server):
            return NO_STEP
        # Answers pay for repeats, so a server that is overloaded gets few of them.
        can_afford = server.repeat_debt < REPEAT_BURST or now - server.repeated_at >= FREE_REPEAT_AFTER
        if flight.datagrams_to(server) != 1 or not can_afford:
            return NO_STEP

        # Slow names must not push the repeat into the next server's turn. Only a long way may do that.
        longest_patience = max(self._attempt / 2, 2 * server.round_trips.shortest)
        patience = min(_patience(server.round_trips.usual), longest_patience)
        if server.is_private:
            # It is probably a forwarder, for which each cache miss would look late. And dnsmasq takes a
            # repeat as a reason to ask its other servers.
            patience = max(patience, self._attempt / 2)
        return EarlyStep(sent_at + patience, repeat_to=server)

    def note_repeat(self, server: Server, now: float) -> None:
        """Charge a server for an early repeat."""
        server.repeated_at = now
        server.has_open_repeat = True
        if server.repeat_debt < REPEAT_BURST:
            server.repeat_debt += 1

    def note_refusal(self, server: Server, now: float) -> None:
        """Hold early repeats back for long, if they may have brought a server to its limit."""
        if server.has_open_repeat and now - server.repeated_at < self._attempt:
            server.repeat_debt = REFUSAL_DEBT


def _patience(round_trip: float | None) -> float:
    """Return after how many seconds an answer is unusually late."""
    return FIRST_PATIENCE if round_trip is None else max(SHORTEST_PATIENCE, 2 * round_trip)


def _ranked(servers: tuple[Server, ...], now: float) -> tuple[Server, ...]:
    """Return servers with the best one first. Each keeps its place, unless another one is clearly better."""
    waits = {server: server.round_trips.expected_wait(now) for server in servers if not server.is_down}
    ranked = []
    while waits:
        holder = next(iter(waits))
        best = min(waits, key=waits.__getitem__)
        wait_to_beat = min(waits[holder] - CLEAR_GAIN, waits[holder] * CLEAR_RATIO)
        winner = best if waits[best] < wait_to_beat else holder
        ranked.append(winner)
        del waits[winner]
    down = [server for server in servers if server.is_down]
    return (*ranked, *down)
