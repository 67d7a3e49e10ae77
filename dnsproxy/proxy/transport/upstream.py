"""The sockets and streams to the upstream servers.

Each server has some connected UDP sockets and some TCP streams. One that is asked over TLS has only streams.
The kernel gives each socket a random source port. It passes on only datagrams from the server's address and
port, and reports ICMP errors. A stream is opened by the first question on it.

A server with a `certificate`, which is the name that it has to prove, is asked over TLS. If it also has a
`path`, it is asked over HTTPS.

UDP sockets are replaced while in use. A forger who cannot see our packets has to guess source port and ID
(RFC 5452), and counting ICMP errors finds a port within a minute or so. A port is gone after `ROTATE`
seconds, or earlier if it receives too many answers to questions that nobody asked. A new socket also helps
after changes on this host or on the way: a connected socket keeps its source address, and a NAT router its
mapping. A replaced socket gets no new question. It stays open until its questions are answered, or for
`DRAIN` seconds.

If the route to a server gets another source address, as when a VPN starts, all its sockets are replaced, and
their questions are sent again. Rules and marks choose routes too, so we follow no events for that. We ask the
kernel while the server owes an answer, and after an error.

A socket that cannot be opened is no error, because the route may come later. It is tried again, with growing
pauses, and at once when a query needs it or the addresses of this host change.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from contextlib import suppress
from importlib import import_module
from itertools import chain
from typing import TYPE_CHECKING, Final, cast

from dnsproxy.errors import FormError, NetworkError
from dnsproxy.linux import libc
from dnsproxy.proxy.transport.complaints import Complaints
from dnsproxy.proxy.transport.mmsg import CONNECTED, LARGEST_DATAGRAM, Receiver, Sender
from dnsproxy.proxy.transport.sockets import enlarge, resolve
from dnsproxy.proxy.transport.tcp import Frames, framed
from dnsproxy.proxy.transport.udp import Datagrams
from dnsproxy.proxy.upstream.servers import HTTP_CAPACITY, Channel
from dnsproxy.util import tls
from dnsproxy.util.beat import until_beat
from dnsproxy.wire.addresses import from_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence

    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.proxy.transport.doh import DohSession
    from dnsproxy.proxy.upstream.servers import Server

MAINTAIN: Final = 1.0  # seconds between two calls of `maintain`
ROTATE: Final = 10.0
DRAIN: Final = 10.0
DRAINING: Final = 64  # replaced sockets that are still open, over all servers; above that none is replaced
FIRST_REST: Final = 1.0  # seconds between two tries to open a socket
LONGEST_REST: Final = 30.0
CONNECT: Final = 2.0  # seconds for a TCP handshake
TLS_HANDSHAKE: Final = 4.0  # further seconds; TLS 1.2 takes two round trips
IDLE: Final = 120.0  # seconds until we close the last unused encrypted stream to a server
SPARE_IDLE: Final = 10.0  # the same for its other streams, since servers limit their connections
# A plain stream that is this many seconds old ends as soon as it owes no answer. It is cheap to open again
# (RFC 7766 section 6.2.3), and while it is open, `dnsmasq --no-daemon` answers nobody else, even over UDP.
# The time counts from the handshake, since a steady client would otherwise keep the stream open for ever.
PLAIN_LIFETIME: Final = 0.1
SILENT: Final = 3  # looks, one a second, at a stream that owes answers and gives none
UNACKNOWLEDGED: Final = 5_000  # milliseconds until the kernel gives up a stream that nobody acknowledges
STREAMS: Final = 8  # for each server; most of them are closed most of the time
UNSENT: Final = 1024 * 1024  # octets that wait for a stream
SOURCE_TRIALS: Final = 16  # new sockets that have to miss a source address before it counts as outdated
STRAYS: Final = 100  # unmatched messages more than answers; late answers are unmatched too

SO_MARK: Final = 36  # asm-generic/socket.h; Linux only, and so are we

# Errors of this host that say nothing about the server or the way to it.
_LOCAL: Final = (errno.ENOBUFS, errno.ENOMEM, errno.EMSGSIZE)

log = logging.getLogger(__name__)


def open_socket(
    server: Server, kind: socket.SocketKind, mark: int
) -> tuple[socket.socket, tuple[object, ...]]:
    """Return an unconnected socket for a server, with a firewall mark, and the sockaddr to connect it to."""
    family, address = resolve(server.address, server.port, kind)
    sock = socket.socket(family, kind)
    sock.setblocking(False)
    if mark:
        with suppress(PermissionError):  # without CAP_NET_ADMIN; only redirected set-ups need the mark
            sock.setsockopt(socket.SOL_SOCKET, SO_MARK, mark)
    return sock, address


def _outdated_sources(server: Server, mark: int, sources: Iterable[str]) -> set[str]:
    """Return those source addresses that new sockets to a server no longer get; none without a route."""
    outdated = set(sources)
    for _ in range(SOURCE_TRIALS):  # With several uplinks, the kernel may choose anew for each socket.
        if not outdated:
            break
        try:
            sock, address = open_socket(server, socket.SOCK_DGRAM, mark)
            with sock:
                sock.connect(address)
                outdated.discard(sock.getsockname()[0])
        except (OSError, NetworkError):
            return set()
    return outdated


class _Answers:
    """Hands the answers on one channel to the exchange."""

    def __init__(self, channel: Channel, exchange: Exchange, complaints: Complaints) -> None:
        self.channel = channel
        self.strays = 0  # messages that answered nothing, less those that did
        self._exchange = exchange
        self._complaints = complaints

    def take(self, wires: Iterable[bytes], now: float) -> None:
        """Give messages to the exchange, and carry out its actions."""
        answer, channel = self._exchange.answer, self.channel
        for wire in wires:
            try:
                action = answer(channel, wire, now)
                if action is None:
                    self.strays += 1
                    continue
                if self.strays:
                    self.strays -= 1
                sink, reply, peer = action
                sink.send(reply, peer)
            except Exception as error:
                self._complaints.note(type(error).__name__, now, error)

    def lose(self, now: float) -> None:
        """Have the exchange send the questions on this channel over others."""
        if self.channel.pending:
            for sink, wire, peer in self._exchange.lost(self.channel, now):
                sink.send(wire, peer)

    def lose_one(self, ident: bytes, now: float) -> None:
        """Have the exchange send one question again. The others stay on this channel."""
        if (flight := self.channel.pending.pop(ident, None)) is not None:
            failed = Channel(self.channel.server, self.channel.sink, stream=True)
            failed.pending[ident] = flight
            _Answers(failed, self._exchange, self._complaints).lose(now)


class _Closed:
    """The sink of a channel whose socket is gone."""

    def send(self, wire: bytes, peer: object) -> None:
        """Drop the message."""


class UpstreamSocket(Datagrams):
    """One connected UDP socket to one server; a Sink without peers."""

    def __init__(
        self,
        sock: socket.socket,
        server: Server,
        exchange: Exchange,
        complaints: Complaints,
        receiver: Receiver,
        sender: Sender,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """Use a connected, non-blocking socket."""
        self.channel = Channel(server, self, stream=False)
        self.failed = False  # the network refused a datagram; a new socket may fare better
        self.on_refused: Callable[[Server], None] = lambda _: None  # See `trouble`.
        self.on_error: Callable[[Server], None] = lambda _: None
        self.opened = loop.time()
        self.source = sock.getsockname()[0]
        self._answers = _Answers(self.channel, exchange, complaints)
        super().__init__(sock, receiver, sender, loop)

    def take(self, wires: Sequence[bytes], now: float) -> None:
        """Give the answers to the exchange."""
        self._answers.take(wires, now)

    def trouble(self, code: int) -> None:
        """Ask other sockets or servers if the network says that no answer will come."""
        if code in _LOCAL:
            return
        self.failed = True
        if code == errno.EPERM and self.used and not self.channel.is_superseded:
            # This host's firewall has passed our datagrams until now. If a rule with a conntrack zone was
            # removed, each used source port clashes with its own old entry, and only a new port helps.
            self.on_refused(self.channel.server)
        self.on_error(self.channel.server)
        self.channel.open_probes.clear()
        self._answers.lose(self._loop.time())

    def stale(self, now: float) -> bool:
        """Tell whether it is time for another socket."""
        return self.failed or self._answers.strays >= STRAYS or (self.used and now - self.opened >= ROTATE)


class UpstreamStream(asyncio.Protocol):
    """A TCP connection to one server, opened by the first query on it; a Sink without peers."""

    def __init__(
        self,
        server: Server,
        exchange: Exchange,
        complaints: Complaints,
        loop: asyncio.AbstractEventLoop,
        mark: int,
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]],
    ) -> None:
        """`spawn` makes a task and holds it."""
        self.channel = Channel(server, self, stream=True)
        self._answers = _Answers(self.channel, exchange, complaints)
        self._server = server
        self._loop = loop
        self._mark = mark
        self._spawn = spawn
        self._frames = Frames()
        self._unsent = bytearray()  # waits for the connection
        self._transport: asyncio.Transport | None = None
        self._task: asyncio.Task[None] | None = None
        self._end_timer: asyncio.TimerHandle | None = None  # of a plain stream, after its last answer
        self._is_ending = False  # That timer has closed the connection, and the loop has yet to report it.
        self._used = self._failed_at = self._retry_at = 0.0
        self._awaits_answer = False  # none has come since the last query
        self._silent = 0  # looks in a row
        self._closed = False

    def send(self, wire: bytes, peer: None) -> None:
        """Write a query, or let it wait for the connection that it causes."""
        del peer
        frame = framed(wire)
        self._used = self._loop.time()
        self._awaits_answer = True
        transport = self._transport
        waiting = len(self._unsent) if transport is None else self._buffered(transport)
        if self._closed or waiting + len(frame) > UNSENT:
            return
        if self._is_ending:
            self._unsent += frame  # `connection_lost` opens the next connection for it.
        elif transport is not None:
            if not transport.is_closing():  # else the query is lost in a moment, like the others
                self._write(transport, frame)
        elif self._used < self._retry_at:
            self._loop.call_soon(self._fail)
        else:
            self._unsent += frame
            if self._task is None:
                self.channel.opened_at = self._used
                self._task = self._spawn(self._connect())

    def _buffered(self, transport: asyncio.Transport) -> int:
        return transport.get_write_buffer_size()

    def _write(self, transport: asyncio.Transport, frames: bytes) -> None:
        transport.write(frames)

    def close(self) -> None:
        """Close for good."""
        self._closed = True
        if self._task is not None:
            self._task.cancel()
        if self._transport is not None:
            self._transport.abort()

    def was_used_since(self, moment: float) -> bool:
        """Tell whether a query was meant for this stream after a moment."""
        return self._used > moment

    def look(self, now: float) -> None:
        """Close the stream if it has been idle for long, or if no answer has come for some looks in a row.

        Any questions on it are sent again, and the next one opens another connection.
        """
        if self._transport is None:
            return
        if self._awaits_answer:
            self._silent += 1
        self.channel.is_silent = self._silent >= SILENT
        if self._is_given_up() or (self._server.certificate and self._has_expired(now)):
            self._transport.abort()  # `close` would wait half a minute for a TLS server that has gone
        elif not self._server.certificate and now - self.channel.connected_at >= PLAIN_LIFETIME:
            self._end_plain_stream()  # No timer runs if its last query was answered elsewhere, or given up.

    def _is_given_up(self) -> bool:
        if not self.channel.is_silent:
            return False
        # The server may only be slow. So its questions get their time, unless a retry needs this stream.
        has_unused_stream = any(not other.opened_at for other in self._server.tcp)
        return not (self.channel.pending and has_unused_stream)

    def _has_expired(self, now: float) -> bool:
        if self.channel.pending or now - self._used < SPARE_IDLE:
            return False
        is_spare = any(other.heard_at > self.channel.heard_at for other in self._server.tcp)
        return is_spare or now - self._used >= IDLE

    def _owes_nothing(self) -> bool:
        # Our test question is not among the pending ones.
        return not self.channel.pending and not self._awaits_answer

    def _end_plain_stream(self) -> None:
        """Close the stream, unless another query has come. The answer to that one then sets a new timer."""
        if self._end_timer is not None:
            self._end_timer.cancel()
            self._end_timer = None
        if self._transport is not None and self._owes_nothing():
            self._is_ending = True
            self._transport.abort()

    def _take(self, answers: Iterable[bytes]) -> None:
        """Note that the connection works, and give its answers to the exchange."""
        now = self._loop.time()
        self._note_life(now)
        self._server.problem = ""
        self._answers.take(answers, now)

    def _note_life(self, now: float) -> None:
        self.channel.heard_at = now
        self._awaits_answer = False
        self._silent = 0
        self.channel.is_silent = False
        self._failed_at = 0.0

    def _note_failure(self) -> None:
        """Rest after the second failure in a row, so that a lasting one costs no handshake for each query."""
        now = self._loop.time()
        if self._server.certificate and now - self._failed_at < FIRST_REST:
            self._retry_at = now + FIRST_REST
        self._failed_at = now

    async def _connect(self) -> None:
        server = self._server
        try:
            await self._handshake()
            if not server.path:  # Over HTTPS, only an answer shows that all is well.
                server.problem = ""
        except (OSError, NetworkError, ImportError) as error:
            server.problem = tls.reason(error, server.certificate)
            # A closed port has cost no handshake, and a server that restarts is back in a moment.
            if not isinstance(error, ConnectionRefusedError):
                self._note_failure()
            log.debug("upstream %s over TCP: %s", server, server.problem)
            # If `connection_made` has cleared `_task` meanwhile, `connection_lost` handles the questions.
            if self._task is asyncio.current_task():
                self._task = None
                self._fail()

    async def _handshake(self) -> None:
        sock, address = open_socket(self._server, socket.SOCK_STREAM, self._mark)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, libc.TCP_USER_TIMEOUT, UNACKNOWLEDGED)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(CONNECT):
                await self._loop.sock_connect(sock, address)
            name = self._server.certificate or None
            # The first call reads a hundred certificates.
            make_context = tls.http2_context if self._server.path else tls.context
            context = await asyncio.to_thread(make_context) if name else None
            async with asyncio.timeout(TLS_HANDSHAKE):
                await self._loop.create_connection(lambda: self, sock=sock, ssl=context, server_hostname=name)
        except BaseException:
            # A cancellation or a timeout can come just as the handshake succeeds. The transport would then
            # wait for the server to close too, and keep the socket's descriptor in the loop meanwhile.
            if self._transport is not None:
                with suppress(AttributeError):  # Python 3.11.2 raises it if we have aborted already.
                    self._transport.abort()
            sock.close()
            raise

    def _fail(self) -> None:
        """Reset the channel for its next connection, and have the exchange send its questions again."""
        self._unsent.clear()  # the exchange has these questions too
        self.channel.opened_at = self.channel.heard_at = 0.0
        self.channel.capacity = HTTP_CAPACITY  # Only HTTPS uses it, and each connection has its own limit.
        self._answers.lose(self._loop.time())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the queries that wait for the connection."""
        self._transport = cast("asyncio.Transport", transport)
        self.channel.connected_at = self._loop.time()
        self._task = None
        self._frames = Frames()
        self._answers.strays = self._silent = 0
        self._write(self._transport, bytes(self._unsent))
        self._unsent.clear()

    def data_received(self, data: bytes) -> None:
        """Give the complete answers to the exchange."""
        assert self._transport is not None
        self._frames.feed(data)
        try:
            if (first := self._frames.take()) is not None:
                self._take(chain([first], iter(self._frames.take, None)))
        except FormError:
            self._transport.abort()
        if self._answers.strays >= STRAYS:
            self._transport.abort()
        elif not self._server.certificate and self._end_timer is None and self._owes_nothing():
            ends_at = self.channel.connected_at + PLAIN_LIFETIME
            self._end_timer = self._loop.call_at(ends_at, self._end_plain_stream)

    def connection_lost(self, exc: Exception | None) -> None:
        """Have unanswered questions sent elsewhere. Without any, the server has closed an idle stream."""
        del exc
        self._transport = None
        self.channel.is_silent = False
        if self._end_timer is not None:
            self._end_timer.cancel()
            self._end_timer = None
        has_next_query = self._is_ending and bool(self._unsent)
        self._is_ending = False
        if has_next_query and not self._closed:
            self.channel.opened_at = self._used
            self._task = self._spawn(self._connect())
            return
        if not self._closed:
            self._fail()
        # This comes after `_fail`, where the exchange tells by `answered_at` whether the connection worked.
        self.channel.asked_at = self.channel.answered_at = 0.0


class HttpsStream(UpstreamStream):
    """A connection for DNS over HTTPS, on which a single query can fail. `doh.py` has the protocol."""

    _session: DohSession  # of the present connection

    async def _handshake(self) -> None:
        # If the import failed in `connection_made`, as without a free descriptor, nothing would try again.
        import_module("dnsproxy.proxy.transport.doh")
        await super()._handshake()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin HTTP/2, and send the queries that wait for the connection."""
        from dnsproxy.proxy.transport.doh import DohSession  # noqa: PLC0415 - it loads h2

        server = self._server
        self._session = DohSession(server.certificate, server.port, server.path)
        super().connection_made(transport)
        if transport.get_extra_info("ssl_object").selected_alpn_protocol() != "h2":
            self._break_off(tls.NO_HTTP2)

    def data_received(self, data: bytes) -> None:
        """Give the complete answers to the exchange, and the failed queries back to it."""
        if self._transport is None or self._transport.is_closing():
            return
        try:
            results = self._session.feed(data)
        except NetworkError as error:
            self._break_off(str(error))
            return
        self.channel.capacity = self._session.capacity
        if results.answers:
            self._take(results.answers)
        now = self._loop.time()
        if results.pause is not None:
            self._note_life(now)  # The connection is well, and a new one would only add to the server's load.
            self._server.declined(now, results.pause)
        for ident, problem in results.failures:
            self._server.problem = problem
            self._answers.lose_one(ident, now)
        self._flush()

    def look(self, now: float) -> None:
        """Also cancel the requests that nobody waits for any more."""
        super().look(now)
        self._cancel_abandoned()

    def _cancel_abandoned(self) -> None:
        if self._transport is not None and self._session.has_requests and not self._transport.is_closing():
            self._session.keep_only({*self.channel.pending, *self.channel.open_probes})
            self._flush()

    def _buffered(self, transport: asyncio.Transport) -> int:
        return transport.get_write_buffer_size() + self._session.queued_octets

    def _write(self, transport: asyncio.Transport, frames: bytes) -> None:
        del transport
        self._frames.feed(frames)
        for query in iter(self._frames.take, None):
            self._session.ask(query)
        self._flush()
        if self._session.queued_octets and len(self.channel.pending) <= self.channel.capacity:
            self._cancel_abandoned()  # They take the room that this query was promised.

    def _flush(self) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        # `send` limits only the queries. HTTP/2 also acknowledges the server's frames, and these
        # acknowledgements pile up if the server does not read.
        if self._session.is_finished or transport.get_write_buffer_size() > 2 * UNSENT:
            transport.abort()  # The remaining queries go over a new connection.
        elif output := self._session.take_output():
            transport.write(output)

    def _break_off(self, problem: str) -> None:
        assert self._transport is not None
        self._server.problem = problem
        self._note_failure()
        self._transport.abort()


class _Link:
    """Everything that we hold towards one server."""

    def __init__(self, streams: list[UpstreamStream], complaints: Complaints) -> None:
        self.sockets: list[UpstreamSocket] = []
        self.streams = streams
        self.complaints = complaints
        self.retry_at = 0.0
        self.rest = FIRST_REST


class Upstreams:
    """Keeps the channels of all servers filled: usable sockets in `server.udp`, streams in `server.tcp`."""

    def __init__(
        self,
        servers: Sequence[Server],
        exchange: Exchange,
        loop: asyncio.AbstractEventLoop,
        sockets: int = 4,  # each has a source port that a forger has to guess along with the ID
        mark: int = 53,
    ) -> None:
        """Open `sockets` per server; `mark` is the firewall mark that exempts our packets, 0: none."""
        self._exchange = exchange
        self._loop = loop
        self._sockets = sockets
        self._mark = mark
        self._receiver = Receiver(LARGEST_DATAGRAM, CONNECTED)
        self._sender = Sender(CONNECTED)
        self._links: dict[Server, _Link] = {}
        self._configured: dict[Server, None] = {}
        self._draining: list[tuple[float, UpstreamSocket | UpstreamStream]] = []  # each with its deadline
        self._replaced = 0  # those among them that are not of a disconnected server
        self._tasks: set[asyncio.Task[None]] = set()
        self.update(servers)
        self._timer = loop.call_later(MAINTAIN, self._tick)

    def update(self, servers: Iterable[Server]) -> None:
        """Serve these configured servers instead of the former ones."""
        former, self._configured = self._configured, dict.fromkeys(servers)
        for server in former.keys() - self._configured.keys():
            self.disconnect(server)
        for server in self._configured:
            self.connect(server)
        self.maintain(self._loop.time())

    def connect(self, server: Server) -> None:
        """Give a server its channels, unless it has them."""
        if server not in self._links:
            complaints = Complaints(f"upstream {server}")
            kind = HttpsStream if server.path else UpstreamStream
            streams = [
                kind(server, self._exchange, complaints, self._loop, self._mark, self._spawn)
                for _ in range(STREAMS)
            ]
            server.on_dead_flow = self._replace_used
            server.tcp += [stream.channel for stream in streams]
            link = self._links[server] = _Link(streams, complaints)
            self._fill(server, link, self._loop.time())

    def disconnect(self, server: Server) -> None:
        """Take its channels from a server. They close when their queries are answered."""
        if link := self._links.pop(server, None):
            server.udp.clear()
            server.tcp.clear()
            lines: list[UpstreamSocket | UpstreamStream] = [*link.sockets, *link.streams]
            self._draining += [(self._loop.time() + DRAIN, line) for line in lines]

    def maintain(self, now: float) -> None:
        """Replace, open and close sockets; called once a second."""
        self._replaced = sum(old.channel.server in self._links for _, old in self._draining)
        awaited = {old.channel.server for _, old in self._draining if old.channel.pending}
        for server, link in self._links.items():
            if server.failures or server in awaited or any(channel.pending for channel in server.udp):
                self._follow_route(server)
            self._rotate(server, link, now)
            if any(stream.was_used_since(now - MAINTAIN) for stream in link.streams):
                link.retry_at = 0.0  # Without a socket, queries go over TCP, which some servers lack.
            self._fill(server, link, now)
            for stream in link.streams:
                stream.look(now)
        draining, self._draining = self._draining, []
        for until, old in draining:
            if (old.channel.pending or old.channel.open_probes) and now < until:
                self._draining.append((until, old))
            else:
                old.channel.pending.clear()  # a retry goes another way
                old.close()
                # The two refer to each other, and the daemon does not look for cycles among old objects.
                old.channel.sink = _Closed()

    def follow_addresses(self, local: Collection[bytes]) -> None:
        """Replace the sockets whose source is no longer among the packed addresses of this host."""
        now = self._loop.time()
        for server, link in self._links.items():
            for old in list(link.sockets):
                if from_text(old.source) not in local:
                    self._retire(link, old, now)
            link.retry_at = server.retry_at = 0.0
            self._fill(server, link, now)

    async def close(self) -> None:
        """Close everything. Queries in flight stay unanswered."""
        self._timer.cancel()
        for server in list(self._links):
            self.disconnect(server)
        for _, old in self._draining:
            old.close()
        self._draining.clear()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _tick(self) -> None:
        self._timer = self._loop.call_later(until_beat(MAINTAIN), self._tick)
        self.maintain(self._loop.time())

    def _spawn(self, connect: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(connect)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _fill(self, server: Server, link: _Link, now: float) -> None:
        """Open missing sockets, unless that has failed a moment ago."""
        if now < link.retry_at or server.certificate:
            return
        try:
            while len(link.sockets) < self._sockets:
                self._add(link, self._connected(server, link))
        except (OSError, NetworkError) as error:
            if link.rest == FIRST_REST:
                log.warning("upstream %s cannot be reached yet (%s); retrying", server, error)
            link.retry_at = now + link.rest
            link.rest = min(link.rest * 2, LONGEST_REST)
        else:
            link.rest = FIRST_REST

    def _rotate(self, server: Server, link: _Link, now: float) -> None:
        """Replace one stale socket. Others follow in later turns, so that they never go all at once."""
        old = next((each for each in link.sockets if each.stale(now)), None)
        if old is not None:
            self._replace(server, link, old, now)

    def _follow_route(self, server: Server) -> None:
        """Replace the sockets whose source address the route to their server no longer has."""
        link = self._links.get(server)
        if link is None:
            return
        # Sockets that were replaced for another reason can still have questions too.
        draining = (old for _, old in self._draining if isinstance(old, UpstreamSocket))
        replaced = [old for old in draining if old.channel.server is server and not old.channel.is_superseded]
        sockets = [*link.sockets, *replaced]
        outdated = _outdated_sources(server, self._mark, (each.source for each in sockets))
        for old in sockets:
            if old.source not in outdated:
                continue
            if old in replaced or self._replace(server, link, old, self._loop.time()):
                old.channel.supersede()

    def _replace_used(self, server: Server) -> None:
        """Replace at once all sockets that have sent something to a server."""
        link = self._links.get(server)
        if link is None:  # The server was removed, and its sockets only wait for their last answers.
            return
        for _, replaced in self._draining:  # The questions on these would still be repeated there.
            if replaced.channel.server is server:
                replaced.channel.is_superseded = True
        for old in [each for each in link.sockets if each.used]:
            old.channel.is_superseded = self._replace(server, link, old, self._loop.time())

    def _replace(self, server: Server, link: _Link, old: UpstreamSocket, now: float) -> bool:
        """Put a new socket in the place of an old one, and tell whether that was possible."""
        if self._replaced >= DRAINING:
            return False
        try:
            new = self._connected(server, link)
        except (OSError, NetworkError):
            return False  # the old one is better than none
        self._add(link, new)
        self._retire(link, old, now)
        return True

    def _retire(self, link: _Link, old: UpstreamSocket, now: float) -> None:
        link.sockets.remove(old)
        old.channel.server.udp.remove(old.channel)
        self._draining.append((now + DRAIN, old))
        self._replaced += 1

    def _add(self, link: _Link, new: UpstreamSocket) -> None:
        new.on_refused = self._replace_used
        new.on_error = self._follow_route
        link.sockets.append(new)
        new.channel.server.udp.append(new.channel)

    def _connected(self, server: Server, link: _Link) -> UpstreamSocket:
        sock, address = open_socket(server, socket.SOCK_DGRAM, self._mark)
        try:
            enlarge(sock)
            sock.connect(address)
        except OSError:
            sock.close()
            raise
        return UpstreamSocket(
            sock,
            server,
            self._exchange,
            link.complaints,
            self._receiver,
            self._sender,
            self._loop,
        )
