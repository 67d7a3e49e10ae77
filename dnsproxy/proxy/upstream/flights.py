"""Questions on their way to upstream servers.

A *flight* is one question on its way, for one query or for several that ask the same. It is sent to one
server after another, until an answer comes or its queries have waited too long. A late answer to an earlier
attempt still counts, so a flight fails early only if no attempt can succeed. If a failed connection leaves no
server to ask, all servers get a second round. schedule.py chooses the servers and the times.

Forged answers. A forger who cannot see our packets has to guess the port and the ID of a question (RFC 5452),
and the case of the letters in its name, which is random. An answer has to repeat all three. So a server has
to be asked for one question with one such set at a time: N sets would make each guess N times as good, and
any client could bring that about. Therefore

- equal questions share a flight, whatever the case of their letters
- a question that differs in flags or EDNS options from one in flight goes over TCP, where a forger has to see
  the packets
- a retry to the same server repeats port, ID and letters, unless that port is dead (dead_flows.py).

Some servers do not repeat the letters. They are asked again over TCP. If a server refuses TCP, it is asked
over UDP after all, and its answers count with any letters from then on.
Servers without `random_case` get names in lower case. A signed query keeps its letters.

A *channel* is one UDP socket or one TCP connection to a server; `stream` means TCP, also with TLS or HTTPS. A
*probe* is an SOA query of our own, which tests whether a server is down, and measures it. The methods that
send return an *action*: the socket, the bytes and the peer. LATER is an action that sends nothing.

Nothing here knows policy or addresses. The queries in flight are counted, in all and for each endpoint; the
exchange keeps them within its limits.
"""

from __future__ import annotations

import os
import string
from itertools import chain
from math import inf
from struct import Struct
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from dnsproxy.cache.answers import at_server
from dnsproxy.proxy.queries import Places
from dnsproxy.proxy.upstream.dead_flows import DeadFlows
from dnsproxy.proxy.upstream.flight import Flight
from dnsproxy.proxy.upstream.named import NamedServers
from dnsproxy.proxy.upstream.schedule import SHORTEST_PATIENCE, Schedule
from dnsproxy.proxy.upstream.substitutes import Substitutes
from dnsproxy.wire.actions import LATER
from dnsproxy.wire.message import is_signed, with_our_size, without_opt
from dnsproxy.wire.names import LOCALHOST
from dnsproxy.wire.offsets import AFTER_ID, FLAGS_AND_COUNTS, HEADER_SIZE, ID, TYPE_AND_CLASS_SIZE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from dnsproxy.proxy.queries import Query
    from dnsproxy.proxy.upstream.pace import Pace
    from dnsproxy.proxy.upstream.servers import Channel, Routes, Server
    from dnsproxy.wire.actions import Action

_PROBE_HEADER: Final = b"\x01\x00\x00\x01" + bytes(6)  # behind the ID: the flag RD, and one question
_SOA_IN: Final = b"\x00\x06\x00\x01"  # type and class; some servers drop queries for the NS of the root
_CASE_TABLES: Final = 1_024  # ways to write the letters, drawn once; one of them is chosen for each question
_SERVER_WAIT: Final = 1.0  # seconds for which a query waits while resolv.conf has no server
_RANDOM_BATCH: Final = 4_096  # bytes that are drawn at once
_ID_AND_CASE: Final = Struct("2sH")  # the random bytes of one question: its ID, and the number of a table


class OwnQueryError(Exception):
    """A query equals one that the proxy has sent upstream. Probably a redirect has sent that one back."""


class Flights:
    """All flights. A query waits for `timeout` seconds at most, for each server `attempt` seconds."""

    def __init__(
        self,
        routes: Routes,
        *,
        timeout: float = 4.0,
        attempt: float = 1.0,
        per_channel: int = 32_768,
        entropy: Callable[[int], bytes] = os.urandom,
        named: NamedServers | None = None,
        fastest_first: bool = False,
    ) -> None:
        """`per_channel` flights use half of the IDs of a channel, so that an unused one is soon found."""
        self.waiting = 0  # the number of queries in all flights
        self.on_start: Callable[[], None] = lambda: None  # is called for the first flight after a pause
        self.named = named or NamedServers()  # the servers that clients have asked by their address
        self.schedule = Schedule(attempt=attempt, fastest_first=fastest_first)
        self.substitutes = Substitutes()
        self._dead_flows = DeadFlows(attempt)
        self._routes = routes  # the configured upstream servers for each name
        self._timeout = timeout
        self._attempt = attempt
        self._per_channel = per_channel
        self._entropy = entropy
        self._case_tables = _draw_case_tables(entropy)
        self._random_pool: list[tuple[bytes, bytes]] = []  # unused IDs, each with a case table
        # The latest UDP flight for a question has that question as its key. Any other flight is its own key.
        self._flights: dict[bytes | Flight, Flight] = {}
        self._counters: WeakValueDictionary[str, Places] = WeakValueDictionary()  # by endpoint

    def __iter__(self) -> Iterator[Flight]:
        """Walk over the flights, which may end meanwhile."""
        return iter(list(self._flights.values()))

    @property
    def is_idle(self) -> bool:
        """Whether no query waits, and no server has to be probed."""
        return not self.waiting and not any(server.failures for server in self._routes)

    def set_routes(self, routes: Routes) -> None:
        """Ask other servers from now on, also for the present flights. No further query joins those."""
        self._routes = routes
        self.schedule.forget_routes()
        self.substitutes.absent_servers.intersection_update(routes)
        for flight in self:
            flight.open = False
            query = flight.queries[0]
            servers = () if query.server else routes.of(query.name)
            if servers and set(servers) != set(flight.servers):
                flight.replace_servers(servers)

    def places(self, endpoint: str) -> Places:
        """Return the counter of an endpoint's queries in flight, which all its clients share."""
        return self._counters.setdefault(endpoint, Places())

    def are_silent(self, name: bytes) -> bool:
        """Tell whether all servers for a name are down."""
        return self._routes.are_silent(name)

    def is_upstream_for(self, address: bytes, name: bytes) -> bool:
        """Tell whether port 53 of a packed address is a default server, or one of the route for a name."""
        return self._routes.has(address, name)

    def upstreams_for(self, name: bytes) -> tuple[Server, ...]:
        """Return the configured servers for a wire name."""
        return self._routes.of(name)

    def pace_for(self, query: Query, now: float) -> Pace | None:
        """Return the rate limit for our own lookups at a query's first server, or None without a server."""
        servers = self._servers_for(query, now)
        return servers[0].pace if servers else None

    def ask(self, query: Query, now: float) -> Action | None:
        """Ask a server the question of a query, or return LATER if the query has joined a flight.

        Return None if no server can be asked. Raise OwnQueryError if the query may be one of ours; the caller
        then passes it to `join_own`.
        """
        wire, end, stream = query.wire, query.end, query.client.stream
        query.deadline = query.deadline or query.started + self._timeout
        question = query.name + wire[end - TYPE_AND_CLASS_SIZE : end]
        if query.server:
            question = at_server(query.server, question)
        earlier = self._flights.get(question)

        # The search for our own query is slow. Over UDP, a matching question and ID tell when it is needed.
        has_our_id = earlier is not None and earlier.has_id(wire[ID])
        if (has_our_id or stream) and self._find_equal_flight(query) is not None:
            raise OwnQueryError

        if earlier is not None and earlier.open and not stream:
            if _has_same_options(query, earlier.queries[0]):
                return self._join(earlier, query)
            stream = True  # A second UDP flight for this question would double the chances of a forger.

        servers = self._servers_for(query, now)
        flight = Flight([query], question, b"", servers, stream, [])
        flight.deadline = query.deadline
        self._write_query(flight, query)
        action = self.send(flight, now)
        if action is None:
            # A program can read a new resolv.conf a moment before the daemon does.
            is_server_expected = self._routes.awaited and not (servers or query.server)
            if not is_server_expected:
                return None
            action = LATER
            flight.retry_at = now + _SERVER_WAIT

        if not self.waiting:
            self.on_start()
        query.client.occupy(1)
        self.waiting += 1
        if earlier is not None and not stream:
            self._flights[earlier] = earlier  # It takes no more queries, and gives up the question as key.
        self._flights[flight if stream else question] = flight
        return action

    def _servers_for(self, query: Query, now: float) -> tuple[Server, ...]:
        """Return the servers for a query, in the order in which to ask them."""
        if query.server:
            return self._own_server(query, now)
        if not self.schedule.fastest_first:
            return self._routes.of(query.name)
        # The daemon's own lookups go on all night, and should cause no probes.
        written = self._routes.configured_for(query.name)
        return self.schedule.best_first(written, now, measure=query.is_from_client)

    def _write_query(self, flight: Flight, query: Query) -> None:
        """Make the bytes that a new flight sends, with a random ID and, if it is wanted, a random case."""
        wire, end = query.rebuilt or query.wire, query.end
        ident, case_table = self._draw_id_and_case()
        has_records = end < len(wire)  # OPT, or a signature
        # A signed query must stay as it is, except for its ID. One with a cache key is never signed.
        if has_records and not query.key and is_signed(wire, end):
            flight.wire = ident + wire[AFTER_ID]
            return
        for server in flight.servers:
            if server.random_case:
                flight.mixed = True
                break
        name = query.name.translate(case_table) if flight.mixed else query.name
        after_name = with_our_size(wire, end) if has_records else wire[-TYPE_AND_CLASS_SIZE:]
        flight.wire = ident + wire[FLAGS_AND_COUNTS] + name + after_name

    def join_own(self, query: Query) -> Action:
        """Let a query that equals one of ours wait for the answer to that one.

        If it is ours, this ends the loop. But a client can also have chosen the same ID by chance, and then
        it needs the answer.
        """
        flight = self._find_equal_flight(query)
        assert flight is not None
        # In a loop, each retry comes back too. With deadlines of their own, these would never let it end.
        query.deadline = max(waiting.deadline for waiting in flight.queries)
        # It must not get a stale answer, which would come back as the server's, and be cached as fresh.
        query.key = b""
        return self._join(flight, query)

    def _join(self, flight: Flight, query: Query) -> Action:
        if query.is_refresh and flight.queries[0].key:  # This flight renews the cache anyway.
            return LATER
        flight.queries.append(query)
        flight.deadline = min(flight.deadline, query.deadline)
        query.client.occupy(1)
        self.waiting += 1
        return LATER

    def _find_equal_flight(self, query: Query) -> Flight | None:
        """Return the flight that was sent with exactly the bytes of a query, and over the same transport."""
        for channel, flight in self._flights_with_id(query.wire[ID]):
            is_same_way = channel.stream is query.client.stream and flight.queries[0].server == query.server
            if is_same_way and _wire_for(flight, channel.server)[AFTER_ID] == query.wire[AFTER_ID]:
                return flight
        return None

    def _flights_with_id(self, ident: bytes) -> Iterator[tuple[Channel, Flight]]:
        """Yield the flights that wait for an answer with this ID, each with its channel."""
        for server in chain(self._routes, self.named):
            for channel in (*server.udp, *server.tcp):
                if (flight := channel.pending.get(ident)) is not None:
                    yield channel, flight

    def _own_server(self, query: Query, now: float) -> tuple[Server, ...]:
        """Return the one server that a query has to go to, or none if its endpoint has too many in use.

        Each such server needs sockets, so an endpoint may use only a few at a time.
        """
        client = query.client
        # A `trusted` server is one that the operator has chosen. There are few, so these are not counted.
        endpoint = None if client.trusted or client.view is None else client.view.endpoint.key
        # A client that may be a resolver, and so asks one server after another, has a higher limit.
        server = self.named.get(query.server, endpoint, now, observed=client.route.has_many_servers)
        return () if server is None else (server,)

    def _draw_id_and_case(self) -> tuple[bytes, bytes]:
        """Return a random ID, and a table for `bytes.translate` that gives a name a random letter case."""
        if not self._random_pool:
            # A system call for each question would cost more than all the rest.
            drawn = _ID_AND_CASE.iter_unpack(self._entropy(_RANDOM_BATCH))
            tables = self._case_tables
            self._random_pool = [(ident, tables[number % _CASE_TABLES]) for ident, number in drawn]
        return self._random_pool.pop()

    def flight_that_sent(self, wire: bytes, end: int) -> Flight | None:
        """Return the flight that has sent a query with this ID and letters. Its question ends at `end`."""
        for channel, flight in self._flights_with_id(wire[ID]):
            if _wire_for(flight, channel.server)[HEADER_SIZE:end] == wire[HEADER_SIZE:end]:
                return flight
        return None

    def probed(self, name: bytes) -> list[Server]:
        """Return the servers that have not yet answered a probe for the SOA record of this name."""
        found = []
        for server in self._routes:
            # The first failure is that of a client's query, and each probe adds one until a reply comes.
            # `is_tested` means that `doctor` has asked for a probe.
            has_open_probe = server.failures > 1 or server.is_tested
            has_open_probe = has_open_probe or self.schedule.owes_probe_after_overtaking(server)
            if has_open_probe and self._routes.known_to(server) == name:
                found.append(server)
        return found

    def looping(self) -> list[Server]:
        """Return the servers that send our questions back to us."""
        return [server for server in self._routes if server.loops]

    def send(self, flight: Flight, now: float) -> Action | None:
        """Send a flight to the next server that has a usable channel.

        If there is none, return LATER while an earlier attempt may still be answered, and else None.
        """
        servers = flight.servers
        for _ in servers:
            server = servers[flight.attempts % len(servers)]
            flight.attempts += 1
            stream = flight.stream or not server.udp  # A server over TLS or HTTPS has no UDP sockets.
            if flight.sent and (repetition := self._repeat(flight, server, now)) is not None:
                flight.retry_at = now + self._attempt
                return repetition

            if stream:
                channel = self._choose_stream(flight, server, now)
                if channel is None:
                    continue
                channel.asked_at = now
            else:
                channel = server.socket(now)
            if len(channel.pending) >= self._per_channel:
                continue

            ident = flight.wire[ID]
            while ident in channel.pending:  # Another flight has this ID on this channel.
                ident, _ = self._draw_id_and_case()
                flight.wire = ident + flight.wire[AFTER_ID]
            channel.pending[ident] = flight
            server.pace.sent += 1  # The daemon's own lookups slow down while a server gets many.
            flight.sent.append((channel, ident))
            flight.transmissions.append((channel, now))
            flight.retry_at = now + self._attempt
            flight.early_step_at = now + SHORTEST_PATIENCE
            return channel.sink, flight.wire if server.random_case else _wire_for(flight, server), None

        flight.retry_at = now + self._attempt
        return LATER if flight.is_pending else None

    def should_wait(self, flight: Flight, now: float) -> bool:
        """Tell whether to wait for the remaining attempts after a failed one."""
        if not flight.has_asked_all:
            # The late failure of an earlier server does not end the turn of the present one.
            return flight.attempts > 0 and flight.awaits(flight.servers[flight.attempts - 1])
        # A slow server gets the whole timeout. One that has been silent for that long gets one attempt.
        awaited = flight.awaited_servers(asked_by=inf)
        overdue = flight.awaited_servers(asked_by=now - self._attempt)
        return not all(each in overdue and each.is_silent_since(now - self._timeout) for each in awaited)

    def note_answer(self, flight: Flight, channel: Channel, now: float) -> int | None:
        """Note who has answered a flight. Return the limit for the answer's TTL in our cache, if any."""
        self.schedule.note_answer(flight, channel, now)
        if len(flight.sent) > 1:  # Other servers may have let their attempts pass.
            self._note_unanswered(flight, now)
        channel.server.failed_domains.clear()
        # The servers behind this one get only the names that fail here, so its success has to count for them.
        for server in reversed(flight.servers):
            if server is channel.server:
                break
            # A server that is in another list too may be failing for the names of that list.
            if server.failed_domains and not self._routes.is_in_several_lists(server):
                server.failed_domains.clear()
        if self.schedule.fastest_first:  # With this order, all servers are meant to give equal answers.
            return None
        written = self._routes.configured_for(flight.queries[0].name)
        return self.substitutes.note_answer(flight, channel.server, written)

    def _note_unanswered(self, flight: Flight, now: float) -> None:
        for server in flight.awaited_servers(asked_by=now - min(self._attempt, self._timeout)):
            server.note_failed_name(flight.queries[0].name, now)

    def early_steps(self, now: float) -> Iterator[Action]:
        """Repeat the questions whose answers are unusually late, or send them to the next server."""
        due = [flight for flight in self._flights.values() if flight.early_step_at <= now]
        for flight in due:
            step = self.schedule.early_step(flight, now)
            if now < step.due_at:
                flight.early_step_at = step.due_at
                continue
            flight.early_step_at = inf
            if step.repeat_to is None:
                action = self.send(flight, now)
            elif action := self._repeat(flight, step.repeat_to, now):
                self.schedule.note_repeat(step.repeat_to, now)
            if action is not None and action is not LATER:
                yield action

    def _choose_stream(self, flight: Flight, server: Server, now: float) -> Channel | None:
        """Return the connection for a flight, or None if the server must not get the flight."""
        # A server over HTTPS declines queries if it gets too many, and can ask for a pause.
        if now < server.paused_until:
            return None

        query = flight.queries[0]
        still_waiting_on = []
        alive_since = 0.0
        for channel, ident in flight.sent:
            is_retry = channel.stream and channel.server is server
            if not is_retry:
                continue
            if server.declined_at >= query.started:  # A retry would only add to its load.
                return None
            # The first connection may be dead, so prefer one that is new, or has brought a message lately.
            alive_since = max(query.started, now - self._attempt)
            if channel.pending.get(ident) is flight:
                still_waiting_on.append(channel)

        # Over TCP and TLS, endpoints get different connections, so that none waits for another's slow names.
        # The counter of queries in flight stands for the endpoint, and its value is the endpoint's load.
        counter = query.client.places
        return server.stream(counter, still_waiting_on, alive_since=alive_since, load=counter.taken)

    def _repeat(self, flight: Flight, server: Server, now: float) -> Action | None:
        """Retry at a server that has the question already. Return None if that needs another channel."""
        stream = flight.stream or not server.udp
        earlier_attempts = [
            (channel, ident)
            for channel, ident in flight.sent
            if channel.server is server and channel.stream is stream and channel.pending.get(ident) is flight
        ]
        if not earlier_attempts:
            return None
        channel, ident = earlier_attempts[-1]
        if channel.is_superseded:
            return None
        if not stream:  # The same port, ID and letters give a forger no further chance.
            server.pace.sent += 1
            flight.transmissions.append((channel, now))
            return channel.sink, ident + _wire_for(flight, server)[AFTER_ID], None

        # TCP loses nothing, so the question is sent again only if the connection may be dead. That is tried
        # on a second connection, but not on a third.
        asked_at = flight.retry_at - self._attempt
        is_alive = channel.answered_at > asked_at
        if is_alive or len(earlier_attempts) > 1:
            return LATER
        return None

    def probes(self, now: float) -> Iterator[Action]:
        """Send the probes that are due: to rank the servers, and after a query that got no answer."""
        doubted_sockets = self._dead_flows.check(now)
        for channel in doubted_sockets:
            yield self._probe_on(channel, now)

        for server in self.schedule.servers_to_measure(now):
            if action := self.probe(server, now, alive_since=0.0):
                yield action

        for server in self._routes:
            if not server.failures or now < server.retry_at:
                continue
            # If an earlier probe got no response at all, its connection may be dead and the server well. So
            # this probe prefers a connection that is new, or has brought a message lately.
            was_ignored = server.failures > 1 and server.declined_at < server.probed_at
            alive_since = now - self._attempt if was_ignored else 0.0
            server.asked(now, self._attempt)
            if any(channel.server is server for channel in doubted_sockets):
                continue  # The probe of its socket tests the server too.
            if action := self.probe(server, now, alive_since=alive_since):
                yield action

    def probe(self, server: Server, now: float, *, alive_since: float) -> Action | None:
        """Ask a server for the SOA record of a domain that it must know. Return None without a channel."""
        channel = server.socket(now) if server.udp else server.stream(None, alive_since=alive_since)
        return None if channel is None else self._probe_on(channel, now)

    def _probe_on(self, channel: Channel, now: float) -> Action:
        ident, _ = self._draw_id_and_case()
        channel.note_probe(ident, now)
        return channel.sink, ident + _PROBE_HEADER + self._routes.known_to(channel.server) + _SOA_IN, None

    def ask_over_tcp(self, flight: Flight, server: Server, now: float) -> Action | None:
        """Ask a server again over TCP, since its answer over UDP may be forged.

        Return None if it was asked over TCP before. The real answer over UDP still counts if it comes.
        """
        if any(channel.stream and channel.server is server for channel, _ in flight.sent):
            return None
        if not flight.turn_back_to(server):
            return LATER
        flight.stream = True
        return self.send(flight, now)

    def ask_without_edns(self, flight: Flight, channel: Channel, now: float) -> Action | None:
        """Ask a server again, without the OPT record (RFC 6891 section 7). Return None if there was none."""
        end = flight.queries[0].end
        server = channel.server
        if len(flight.wire) == end or not flight.turn_back_to(server):
            return None
        # This is a new query. Further errors for the former one must not count as its answers.
        flight.stop_awaiting(server)
        flight.transmissions = [(used, at) for used, at in flight.transmissions if used.server is not server]
        new_ident, _ = self._draw_id_and_case()
        flight.wire = new_ident + without_opt(flight.wire, end)[AFTER_ID]
        return self.send(flight, now)

    def end(self, flight: Flight) -> None:
        """Take a flight out of all tables, so that no answer finds it any more."""
        has_question_as_key = self._flights.get(flight.question) is flight
        del self._flights[flight.question if has_question_as_key else flight]
        for channel, ident in flight.sent:
            if channel.pending.get(ident) is flight:  # Otherwise the ID is free, or another flight's by now.
                del channel.pending[ident]
        self.waiting -= len(flight.queries)
        for query in flight.queries:
            query.client.occupy(-1)

    def overdue(self, now: float) -> list[tuple[Flight, list[Query]]]:
        """Return the flights with a late server or late queries, each with its late queries.

        The late queries have left their flight, and it has ended if no other query waits for it.
        """
        due = [
            flight for flight in self._flights.values() if flight.retry_at <= now or flight.deadline <= now
        ]
        return [(flight, self._remove_late_queries(flight, now)) for flight in due]

    def _remove_late_queries(self, flight: Flight, now: float) -> list[Query]:
        """Take the queries whose deadline has passed out of a flight, and return them."""
        late, remaining = [], []
        for query in flight.queries:
            if query.deadline > now:
                remaining.append(query)
                continue
            late.append(query)
            timeout_at = query.started + self._timeout
            if query.key and now < timeout_at:
                # Its client gets a stale answer now, but a late one still renews the cache (RFC 8767).
                remaining.append(query.as_refresh(stream=query.client.stream, deadline=timeout_at))
            else:
                self.waiting -= 1
                query.client.occupy(-1)
                flight.open = False  # Otherwise new queries could keep it alive for ever.

        # The server has failed if its attempt is over, or if nobody waits for it any longer.
        # A query below `localhost` waits so briefly that its end says nothing of the server.
        is_abandoned = not (remaining or all(query.name.endswith(LOCALHOST) for query in late))
        if (is_abandoned or flight.retry_at <= now) and (server := flight.last_awaited()):
            server.failed(now)
            if self.schedule.fastest_first:  # The others were asked early, so their attempts are over too.
                for other in flight.awaited_servers(asked_by=now - self._attempt) - {server}:
                    other.failed(now)
            self._dead_flows.doubt(flight)
        if is_abandoned:
            self._note_unanswered(flight, now)

        flight.queries = remaining
        if remaining:
            flight.deadline = min(query.deadline for query in remaining)
        else:
            self.end(flight)
        return late

    def lost(self, channel: Channel, now: float) -> list[Flight]:
        """Take the flights off a channel that has failed. Return those that need a retry or have to end."""
        flights: list[Flight] = list(dict.fromkeys(channel.pending.values()))
        channel.pending.clear()

        # Servers may close a connection that has worked, and a change on this host can make a socket useless.
        # Neither is a failure of the server, so this attempt is repeated.
        is_blameless = bool(channel.stream and channel.answered_at) or channel.is_superseded
        if flights and not is_blameless:
            channel.server.failed(now)
        channel.asked_at = channel.answered_at = 0.0  # The channel is used again, with a new connection.

        stranded = []
        for flight in flights:
            # If TCP was our own choice and not the client's, the same server is asked over UDP instead.
            falls_back_to_udp = not is_blameless and flight.stream and not flight.queries[0].client.stream
            if falls_back_to_udp:
                flight.stream = False
            asks_again = (is_blameless or falls_back_to_udp) and flight.turn_back_to(channel.server)
            if not asks_again and self.should_wait(flight, now):
                continue
            if flight.has_asked_all and channel.stream and not flight.is_second_round:
                # One reset connection should not cost the lookup, so all servers get one more try.
                flight.is_second_round = True
                flight.attempts = 0
            stranded.append(flight)
        return stranded


def _has_same_options(query: Query, other: Query) -> bool:
    """Tell whether two queries for one question also have the same flags and the same EDNS record."""
    wire, other_wire = query.rebuilt or query.wire, other.rebuilt or other.wire
    has_same_flags = wire[FLAGS_AND_COUNTS] == other_wire[FLAGS_AND_COUNTS]
    return has_same_flags and wire[query.end :] == other_wire[other.end :]


def _wire_for(flight: Flight, server: Server) -> bytes:
    """Return the query of a flight in the letter case that a server gets: random, or lower case."""
    if server.random_case or not flight.mixed:
        return flight.wire
    query = flight.queries[0]
    return flight.wire[:HEADER_SIZE] + query.name + flight.wire[query.end - TYPE_AND_CLASS_SIZE :]


def _draw_case_tables(entropy: Callable[[int], bytes]) -> list[bytes]:
    """Return tables for `bytes.translate` that write each letter in lower or upper case, at random."""
    letters = string.ascii_lowercase.encode()
    size = len(letters)
    random_bytes = entropy(size * _CASE_TABLES)
    # The alphabet is treated as one number, so that a single XOR changes the case of all chosen letters.
    alphabet = int.from_bytes(letters)
    case_bits = int.from_bytes(b"\x20" * size)  # In each byte, this bit makes `A` of `a`.
    tables = []
    for start in range(0, len(random_bytes), size):
        chosen_bits = int.from_bytes(random_bytes[start : start + size]) & case_bits
        tables.append(bytes.maketrans(letters, (alphabet ^ chosen_bits).to_bytes(size)))
    return tables
