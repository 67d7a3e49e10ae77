"""DNS over TCP (RFC 7766): messages in a stream, and the connections of clients.

Every message is preceded by its length in two octets (RFC 1035 section 4.2.2). A client may send many queries
without waiting. Replies that are ready leave in one write, each other answer as soon as it is there. All
resources that clients can take are limited:

    connections   in all and per client. `owner` tells the client of an address. All strangers together are
                  one client, and their idle connections are closed first if there are too many. An address
                  with more than half of its client's connections makes room for the other addresses
    queries       by their size, as over UDP, and in flight per connection. At the limit, reading stops until
                  half of them are answered
    answers       that a client does not fetch. Above `CHOKED` octets reading stops. Above `UNFETCHED` octets
                  the connection is closed, because queries in flight cannot be stopped
    time          without a whole query or answer
    turns         of the loop. A connection asks `QUERIES_A_TURN` queries, then it waits for others. Clients
                  take turns, however many connections they have. A few connections go on in one turn, so that
                  UDP clients are served in between

A client may end its side after its queries. The queries in flight are still answered before we close ours. If
we end the connection (`pause`, a length that no query has), we end our side behind the last answer. Then we
read and drop the client's octets for a moment: closing a socket with unread octets makes the kernel send a
reset, and a reset destroys answers on their way.

Connections are not accepted by asyncio's server. It closes its socket when it stops, and ours may belong to
another process too. Without free descriptors, it logs and retries a thousand times.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter, deque
from itertools import repeat
from socket import IPPROTO_TCP
from typing import TYPE_CHECKING, Final, cast

from dnsproxy.errors import FormError
from dnsproxy.linux.flows import Direction
from dnsproxy.proxy.transport.complaints import Complaints
from dnsproxy.proxy.transport.sockets import LARGEST_QUERY
from dnsproxy.wire import addresses
from dnsproxy.wire.message import MAX_MESSAGE

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Coroutine

    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.proxy.queries import Datagram

BACKLOG: Final = 1_024
ACCEPTS: Final = 64  # connections accepted in one turn; the socket is still readable if there are more
REST: Final = 1.0  # seconds without accepting when the system has no room for a connection
HEADER: Final = 12  # octets of a DNS header; no message is shorter
ROOM: Final = 16 * 1024  # octets read at once
CHOKED: Final = 64 * 1024
UNFETCHED: Final = 256 * 1024
QUERIES_A_TURN: Final = 32  # queries of one connection in a row
CONNECTIONS_A_TURN: Final = 4  # of those that wait: 128 queries, about two milliseconds
LINGER: Final = 1.0  # seconds in which a client may notice that we have ended our side


def framed(wire: bytes) -> bytes:
    """Return a message as it travels on a stream."""
    return len(wire).to_bytes(2, "big") + wire


class Frames:
    """Finds the messages in the octets of a stream."""

    def __init__(self, largest: int = MAX_MESSAGE) -> None:
        """`largest` is the length in octets above which a message is refused."""
        self._octets = bytearray()
        self._largest = largest

    def feed(self, data: bytes | memoryview) -> None:
        """Add the next octets."""
        self._octets += data

    def take(self) -> bytes | None:
        """Return the next whole message, or None; FormError for a length that no message has."""
        return next(iter(self.take_many(1)), None)

    def take_many(self, most: int) -> list[bytes]:
        """Return the next whole messages. FormError if the first has a length that no message has."""
        octets, at, size = self._octets, 0, len(self._octets)
        wires: list[bytes] = []
        while at + 2 <= size and len(wires) < most:
            length = octets[at] << 8 | octets[at + 1]
            if not HEADER <= length <= self._largest:
                if wires:
                    break
                limit = "shorter than a DNS header" if length < HEADER else f"more than {self._largest}"
                raise FormError(f"invalid message length in a stream: {length} bytes, {limit}")
            end = at + 2 + length
            if end > size:
                break
            wires.append(bytes(octets[at + 2 : end]))
            at = end
        del octets[:at]
        return wires


class Streams:
    """The open connections of all TCP listeners, and their limits."""

    def __init__(
        self,
        *,
        connections: int = 1_024,
        per_client: int = 64,
        in_flight: int = 128,
        idle: float = 30.0,
        linger: float = LINGER,
        rest: float = REST,
        owner: Callable[[bytes], str | None] | None = None,
    ) -> None:
        """`in_flight` counts queries of one connection; `idle`, `linger` and `rest` are in seconds.

        `owner` returns the client that has a packed address, None for a stranger. Without it, each address is
        a client.
        """
        self.in_flight = in_flight
        self.idle = idle
        self.linger = linger
        self.rest = rest
        self._connections = connections
        self._per_client = per_client
        self._owner = owner or bytes.hex
        # Connections with more queries than a turn allows, by client.
        self._waiting: dict[str | None, deque[ClientConnection]] = {}
        self._owners: dict[ClientConnection, str | None] = {}
        self._clients: dict[str | None, Counter[bytes]] = {}  # their numbers of connections, by address
        self._asked = 0  # queries in this turn of the loop, of connections that did not wait

    @property
    def open(self) -> int:
        """The number of open connections."""
        return len(self._owners)

    @property
    def crowded(self) -> bool:
        """Whether a connection has to wait: behind others, or because this turn of the loop is used up."""
        return bool(self._waiting) or self._asked >= CONNECTIONS_A_TURN * QUERIES_A_TURN

    def count(self, queries: int, loop: asyncio.AbstractEventLoop) -> None:
        """Count the queries that a connection has asked without waiting for its turn."""
        if queries and not self._asked:
            loop.call_soon(self._start_counting)
        self._asked += queries

    def _start_counting(self) -> None:
        self._asked = 0

    def wait(self, connection: ClientConnection, loop: asyncio.AbstractEventLoop) -> None:
        """Let a connection go on when its turn comes."""
        if not self._waiting:
            loop.call_soon(self._turn, loop)
        self._waiting.setdefault(self._owners.get(connection), deque()).append(connection)

    def _turn(self, loop: asyncio.AbstractEventLoop) -> None:
        """Let some connections go on, of one client after another, and the others in the loop's next turn."""
        for _ in range(CONNECTIONS_A_TURN):
            client, connections = next(iter(self._waiting.items()))
            # The connection stays in the queue while it runs. It may call `wait` again, which would schedule
            # a second `_turn` if nobody were waiting.
            connections[0].go_on()
            connections.popleft()
            del self._waiting[client]
            if connections:
                self._waiting[client] = connections  # behind the others
            if not self._waiting:
                return
        loop.call_soon(self._turn, loop)

    def enter(self, connection: ClientConnection) -> bool:
        """Count a new connection, or return False if it is one too many."""
        client = self._owner(connection.source)
        is_full = client in self._clients and self._clients[client].total() >= self._per_client
        if is_full and not self._take_from_neighbour(client, connection.source):
            return False
        if self.open >= self._connections and not self._make_room(client):
            return False
        self._owners[connection] = client
        self._clients.setdefault(client, Counter())[connection.source] += 1
        return True

    def leave(self, connection: ClientConnection) -> None:
        """Forget a connection that is closed."""
        if connection in self._owners:
            client = self._owners.pop(connection)
            addresses = self._clients[client]
            addresses[connection.source] -= 1
            if not addresses[connection.source]:
                del addresses[connection.source]
            if not addresses:
                del self._clients[client]

    def _take_from_neighbour(self, client: str | None, source: bytes) -> bool:
        """Close a connection of another address that has more than half of those of the same endpoint."""
        ((greediest, count),) = self._clients[client].most_common(1)
        if client is None or greediest == source or count <= (self._per_client + 1) // 2:
            return False
        connections = [each for each in self._owners if each.source == greediest]
        longest = min(connections, key=lambda each: (each.busy, each.active))
        longest.close()
        self.leave(longest)
        return True

    def _make_room(self, client: str | None) -> bool:
        """Close the connection that is idle longest, strangers' first. For a stranger, close no other's."""
        owners = self._owners
        idle = [each for each in owners if not each.busy and (owners[each] is None or client is not None)]
        if not idle:
            return False
        longest = min(idle, key=lambda each: (owners[each] is not None, each.active))
        longest.close()
        self.leave(longest)
        return True


class ClientConnection(asyncio.BufferedProtocol):
    """One client's connection; a Sink without peers for the answers to its queries.

    Each query for which the exchange returns an action must get exactly one answer.
    """

    _transport: asyncio.Transport
    _timer: asyncio.TimerHandle

    def __init__(self, listener: TcpListener, source: bytes) -> None:
        """`source` is the packed, unmapped address of the client."""
        self.source = source
        self.active = listener.loop.time()  # when the last whole message passed
        self._listener = listener
        self._query = listener.exchange.query
        self._streams = listener.streams
        self._loop = listener.loop
        self._frames = Frames(LARGEST_QUERY)
        self._key = source  # finds the ready replies; `InterceptedConnection` appends the server's address
        self._unasked: deque[Datagram] = deque()  # taken from the frames, and without a ready reply
        self._in_flight = 0
        self._made = False
        self._full = False  # of queries in flight
        self._choked = False  # by answers that the client does not fetch
        self._tired = False  # waits for its next turn
        self._reading = True
        self._left = False  # by the client, in its direction
        self._ended = False  # no more queries are taken
        self._finished = False  # all queries are answered, and our side is ended

    @property
    def busy(self) -> bool:
        """Tell whether a query is in flight, or the connection not yet made."""
        return self._in_flight > 0 or not self._made

    def reply_direction(self) -> Direction:
        """Return the addresses and ports of the answers. OSError if the connection has ended."""
        own, client = self._transport.get_extra_info("sockname"), self._transport.get_extra_info("peername")
        if own is None or client is None:
            raise ConnectionResetError
        return Direction(IPPROTO_TCP, addresses.from_text(own[0]), own[1], self.source, client[1])

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the clock; close at once if we ended the connection before it was made."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=CHOKED)
        self._timer = self._loop.call_later(self._streams.idle, self._check_idle)
        self._made = True
        self._steer()

    def connection_lost(self, exc: Exception | None) -> None:
        """Forget the connection. Later answers to it are dropped."""
        del exc
        if self._made:
            self._timer.cancel()
        self._streams.leave(self)
        self._listener.connections.discard(self)

    def get_buffer(self, sizehint: int) -> bytearray:
        """Return the listener's buffer. `buffer_updated` empties it before another connection reads."""
        del sizehint
        return self._listener.room

    def buffer_updated(self, nbytes: int) -> None:
        """Ask about the complete messages."""
        if not self._ended:
            self._frames.feed(memoryview(self._listener.room)[:nbytes])
            if self._streams.crowded:
                self._wait()
            else:
                self._streams.count(self._pump(), self._loop)

    def eof_received(self) -> bool:
        """Keep our side open until everything is answered."""
        self._left = self._ended = True
        self._pump()
        return not self._finished

    def pause_writing(self) -> None:
        """Stop reading: the client does not fetch its answers."""
        self._choked = True
        self._steer()

    def resume_writing(self) -> None:
        """Go on where `pause_writing` stopped."""
        self._choked = False
        self._pump()

    def send(self, wire: bytes, peer: None) -> None:
        """Write an answer."""
        del peer
        self._in_flight -= 1
        # The answer may make room for more queries, or be the last one before we close. `_pump` checks both
        # in the connection's next turn.
        if self._write(framed(wire)) and (self._full or self._ended):
            self._wait()

    def _write(self, frames: bytes) -> bool:
        """Write answers, or return False if the connection is closed or has to be."""
        if self._transport.is_closing():
            return False
        if self._transport.get_write_buffer_size() + len(frames) > UNFETCHED:
            self.close()
            return False
        self.active = self._loop.time()
        self._transport.write(frames)
        return True

    def pause(self) -> None:
        """Take no more queries, and close when the others are answered."""
        self._ended = True
        if self._made:
            self._pump()

    def close(self) -> None:
        """Close at once."""
        self._ended = True
        if self._made:
            self._transport.abort()  # `close` would wait for a client that does not fetch its answers

    def go_on(self) -> None:
        """Ask about further messages in this turn."""
        self._tired = False
        self._pump()

    def _wait(self) -> None:
        if not self._tired:
            self._tired = True
            self._streams.wait(self, self._loop)
            self._steer()

    def _pump(self) -> int:
        """Ask about complete messages, as many as the limits allow; then read on. Return their number."""
        if self._tired:
            return 0
        left = QUERIES_A_TURN
        if self._full and self._in_flight <= self._streams.in_flight // 2:
            self._full = False
        try:
            while not (self._full or self._choked or self._finished or self._transport.is_closing()):
                if self._unasked:
                    self._ask(self._unasked.popleft()[0])
                    left -= 1
                elif wires := self._frames.take_many(left):
                    left -= self._reply_from_cache(wires)
                else:
                    break
                if not left:
                    self._wait()
                    return QUERIES_A_TURN
        except FormError:
            self._frames = Frames()  # After a bad length, no message can be found, so drop the rest.
            self._ended = True
        self._steer()
        return QUERIES_A_TURN - left

    def _reply_from_cache(self, wires: list[bytes]) -> int:
        """Write the replies that are ready, and return their number. The other queries are asked next."""
        queries = zip(wires, repeat(self._key), repeat(None))
        replies, _, others = self._listener.exchange.ready(queries, self._loop.time(), stream=True)
        self._unasked += others
        if replies:
            self._write(b"".join(map(framed, replies)))
        return len(replies)

    def _ask(self, wire: bytes) -> None:
        self.active = now = self._loop.time()
        self._in_flight += 1
        try:
            action = self._query(wire, self.source, self, None, now, stream=True)
            if action is None:
                self._in_flight -= 1
            else:
                sink, reply, peer = action
                sink.send(reply, peer)
        except Exception as error:
            self._in_flight -= 1
            self._listener.trouble(error)
        self._full = self._in_flight >= self._streams.in_flight

    def _steer(self) -> None:
        """Start or stop reading, and end our side when all queries are answered."""
        if not self._made or self._finished or self._transport.is_closing():
            return
        must_pause = self._full or self._choked or self._tired
        if self._ended and self._in_flight <= 0 and not must_pause:
            self._finish()
        elif self._reading is must_pause and not self._left:
            # Either we read and must pause, or we have paused and may read again.
            self._reading = not must_pause
            (self._transport.pause_reading if must_pause else self._transport.resume_reading)()

    def _finish(self) -> None:
        """Close. If the client has not ended its side, give it a moment to do so."""
        self._finished = True
        if self._left:
            self._transport.close()  # This waits until the answers are fetched, so the idle timer goes on.
            return
        self._timer.cancel()
        self._transport.write_eof()
        self._timer = self._loop.call_later(self._streams.linger, self.close)
        if not self._reading:
            self._transport.resume_reading()

    def _check_idle(self) -> None:
        """Close the connection if no whole message has passed for too long; else look again later."""
        left = self.active + self._streams.idle - self._loop.time()
        if left > 0:
            self._timer = self._loop.call_later(left, self._check_idle)
        else:
            self.close()


class TcpListener:
    """A socket that clients connect to."""

    def __init__(
        self, sock: socket.socket, exchange: Exchange, loop: asyncio.AbstractEventLoop, streams: Streams
    ) -> None:
        """Own a bound socket; `start` serves it. `streams` is shared by all listeners."""
        self._sock = sock
        self._retry: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._complaints = Complaints(f"TCP {addresses.with_port(*sock.getsockname()[:2])}")
        self.exchange = exchange
        self.loop = loop
        self.streams = streams
        self.room = bytearray(ROOM)
        self.connections: set[ClientConnection] = set()

    async def start(self) -> None:
        """Accept connections from here on."""
        self._sock.setblocking(False)
        self._sock.listen(BACKLOG)
        self._watch()

    def pause(self) -> None:
        """Accept no more connections and no more queries; answer the queries that were read.

        Another process that has the socket accepts the connections in its backlog.
        """
        self._ignore()
        for connection in tuple(self.connections):
            connection.pause()

    def close(self) -> None:
        """Stop accepting, drop the connections that are open, and close the socket."""
        self._ignore()
        for connection in tuple(self.connections):
            connection.close()
        self._sock.close()

    def trouble(self, error: Exception) -> None:
        """Log an exception of ours."""
        self._complaints.note(type(error).__name__, self.loop.time(), error)

    def _watch(self) -> None:
        self._retry = None
        self.loop.add_reader(self._sock.fileno(), self._acceptable)

    def _ignore(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        if self._sock.fileno() >= 0:
            self.loop.remove_reader(self._sock.fileno())

    def _acceptable(self) -> None:
        for _ in range(ACCEPTS):
            try:
                sock, peer = self._sock.accept()
            except (BlockingIOError, InterruptedError):
                return
            except ConnectionAbortedError:
                continue  # the client has left already
            except OSError as error:
                self._rest(error)
                return
            self._admit(sock, addresses.from_text(peer[0]))

    def _rest(self, error: OSError) -> None:
        """Let clients wait in the backlog for a moment. Most likely, no descriptors are left."""
        reason = os.strerror(error.errno or 0)
        self._complaints.note(f"cannot accept connections: {reason}", self.loop.time())
        self._ignore()
        self._retry = self.loop.call_later(self.streams.rest, self._watch)

    def _connection(self, sock: socket.socket, source: bytes) -> ClientConnection:
        """Make the connection for an accepted socket, from which `InterceptedTcp` reads the destination."""
        del sock
        return ClientConnection(self, source)

    def _admit(self, sock: socket.socket, source: bytes) -> None:
        connection = self._connection(sock, source)
        if not self.streams.enter(connection):
            sock.close()
            return
        self.connections.add(connection)
        sock.setblocking(False)
        self._spawn(self._serve(connection, sock))

    async def _serve(self, connection: ClientConnection, sock: socket.socket) -> None:
        try:
            await self.loop.connect_accepted_socket(lambda: connection, sock)
        except OSError:  # the client has left already
            sock.close()
            connection.connection_lost(None)

    def _spawn(self, serve: Coroutine[None, None, None]) -> None:
        task = self.loop.create_task(serve)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
