"""Datagram sockets that cost little per datagram, and the listener for clients.

A readable socket is read in batches: one system call, one look at the clock, then a few operations per
datagram. Datagrams to send are queued, and leave in one system call: replies from a cache directly after the
batch, all others in the loop's next turn, which follows at once and has those of all sockets.

No packet and no network error ends the service of a socket. An exception costs one datagram, and so does an
error of a send. If the send buffer is full, up to `QUEUE` datagrams wait until the socket is writable.
"""

from __future__ import annotations

import errno
import socket
from abc import ABC, abstractmethod
from collections import Counter
from typing import TYPE_CHECKING, Final

from dnsproxy.linux.flows import Direction
from dnsproxy.proxy.overload.fair_queue import FairQueue
from dnsproxy.proxy.transport.buffer_gauge import BufferGauge
from dnsproxy.proxy.transport.complaints import Complaints
from dnsproxy.proxy.transport.mmsg import BATCH, Receiver, Sender, flow_of, layout_of
from dnsproxy.proxy.transport.sockets import LARGEST_QUERY, enlarge
from dnsproxy.wire.addresses import from_text, unmapped, with_port

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterable, Sequence

    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.proxy.overload.backpressure import Backpressure
    from dnsproxy.proxy.queries import Datagram

ROUNDS: Final = 4  # batches per turn, then others get theirs; the socket is still readable if more is there
QUEUE: Final = 8_192  # datagrams that wait for one socket to be writable
BURST: Final = 128  # queries that are judged as they came, which is faster than taking turns
STEP: Final = 32  # queries of the fair queue that are judged in one turn: about two milliseconds
PAUSED_STEP_DELAY: Final = 0.002  # seconds until the next step, if the last one has met only paused senders
_TRY_AGAIN: Final = (-errno.EAGAIN, -errno.EINTR)


class Datagrams(ABC):
    """One UDP socket. It is a Sink, and gives the datagrams that it receives to `take`."""

    def __init__(
        self,
        sock: socket.socket,
        receiver: Receiver,
        sender: Sender,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """Own a non-blocking socket; `receiver` and `sender` may serve others of its layout too."""
        self._sock = sock
        self._fd = sock.fileno()
        self._receiver = receiver
        self._sender = sender
        self._loop = loop
        self._wires: list[bytes] = []
        self._peers: list[bytes] = []
        self._blocked = False
        self._paused = False
        self._reading = False  # the queue is sent at the end of the batch
        self.used = False  # something was sent
        loop.add_reader(self._fd, self._readable)

    @abstractmethod
    def take(self, wires: Sequence[bytes], now: float) -> None:
        """Handle the datagrams of one batch."""

    @abstractmethod
    def trouble(self, code: int) -> None:
        """Handle an errno that the socket reported, for a send or instead of a datagram."""

    def end_turn(self, *, is_behind: bool) -> None:  # noqa: B027 - most sockets have nothing to do
        """Handle the end of a turn's batches. `is_behind`: more datagrams are waiting in the socket."""

    def send(self, wire: bytes, peer: bytes) -> None:
        """Queue a datagram. The queue leaves after the batch that is being read, else in the next turn."""
        wires = self._wires
        if not wires:
            if not self._reading:
                self._loop.call_soon(self._flush)
        elif len(wires) >= QUEUE:
            return
        wires.append(wire)
        self._peers.append(peer)

    def pause(self) -> None:
        """Receive nothing more, and go on sending. Another process may read the datagrams that wait."""
        self._paused = True
        self._loop.remove_reader(self._fd)

    def close(self) -> None:
        """Send the queue, as far as the kernel takes it now, and close the socket."""
        if self._fd < 0:
            return
        self._flush()
        self.pause()
        self._loop.remove_writer(self._fd)
        self._fd = -1
        self._blocked = False
        self._wires.clear()
        self._peers.clear()
        self._sock.close()

    def _readable(self) -> None:
        self.end_turn(is_behind=self._read_batches())

    def _read_batches(self) -> bool:
        """Read the batches of one turn, and tell whether the last one was full."""
        for _ in range(ROUNDS):
            if self._fd < 0 or self._paused:
                return False
            try:
                wires = self._receiver.receive(self._fd)
            except OSError as error:
                self._loop.call_soon(self._watch)
                self.trouble(error.errno or 0)
                return False
            self._reading = True
            try:
                self.take(wires, self._loop.time())
            finally:
                self._reading = False
                if self._wires:
                    self._flush()
            if len(wires) < BATCH:
                return False
        return True

    def _watch(self) -> None:
        """Watch the socket anew: uvloop forgets reader and writer of a descriptor that reported an error."""
        if self._fd >= 0 and not self._paused:
            self._loop.remove_reader(self._fd)
            self._loop.remove_writer(self._fd)
            self._loop.add_reader(self._fd, self._readable)
            if self._blocked:
                self._loop.add_writer(self._fd, self._flush)

    def _flush(self) -> None:
        """Send the queue. Datagrams that `trouble` sends meanwhile wait for the next turn."""
        wires, peers = self._wires, self._peers
        # This comes first, so that the next send schedules a flush even after an exception.
        self._wires, self._peers = [], []
        at = 0
        while at < len(wires) and self._fd >= 0:
            sent = self._sender.send(self._fd, wires[at : at + BATCH], peers[at : at + BATCH])
            if sent > 0:
                at += sent
                self.used = True
            elif sent in _TRY_AGAIN:
                self._wires[:0], self._peers[:0] = wires[at:], peers[at:]
                break
            else:
                at += 1
                self.trouble(-sent)
        if self._wires or self._blocked:
            self._await_room()

    def _await_room(self) -> None:
        """Watch for room in the send buffer exactly while something waits for it."""
        blocked = bool(self._wires) and self._fd >= 0
        if blocked is not self._blocked:
            self._blocked = blocked
            if blocked:
                self._loop.add_writer(self._fd, self._flush)
            else:
                self._loop.remove_writer(self._fd)


class UdpListener(Datagrams):
    """A socket for the queries of clients. Its peers are those of `mmsg`."""

    def __init__(self, sock: socket.socket, exchange: Exchange, loop: asyncio.AbstractEventLoop) -> None:
        """Serve a bound, non-blocking socket of either family, dual-stack ones included."""
        enlarge(sock)
        layout = layout_of(sock)
        self._exchange = exchange
        self._backpressure: Backpressure = exchange.backpressure
        self._wide = sock.family == socket.AF_INET6
        self._complaints = Complaints(f"UDP {with_port(*sock.getsockname()[:2])}")
        self._burst: list[Datagram] = []  # of this turn
        self._waiting = FairQueue()
        self._last_sources: Sequence[bytes] = ()
        self._gauge: BufferGauge | None = None  # while the listener is behind
        super().__init__(sock, Receiver(LARGEST_QUERY, layout), Sender(layout), loop)

    def take(self, wires: Sequence[bytes], now: float) -> None:
        """Reply from the packet caches, or ask the exchange and carry out its action, for each datagram."""
        sources, peers = self._receiver.peers(len(wires))
        if self._wide:
            sources = tuple(map(unmapped, sources))
        self._last_sources = sources
        keys = self._client_keys(sources, peers)
        others = self._reply_from_cache(zip(wires, keys, peers, strict=True), now)
        if not others:
            return
        # Other senders may be behind a full batch.
        if self._burst or len(wires) == BATCH or self._must_take_turns(now):
            self._burst += others
        else:
            self._judge(others, now)

    def end_turn(self, *, is_behind: bool) -> None:
        """Judge a small burst at once, and let a larger one wait for its senders' turns."""
        if is_behind:
            self._look_for_overflow()
        else:
            self._gauge = None
        if not self._burst:
            return
        burst, self._burst = self._burst, []
        now = self._loop.time()
        if is_behind or len(burst) > BURST or self._must_take_turns(now):
            self._queue(burst, now)
        else:
            self._judge(burst, now)

    def pause(self) -> None:
        """Receive nothing more, and judge all queries that were received."""
        super().pause()
        # Backpressure does not apply here, because a stop waits only for the queries that have been judged.
        while self._waiting:
            now = self._loop.time()
            self._judge(self._waiting.take(STEP, now), now)

    def reply_to(self, peer: bytes) -> Direction:
        """Return the addresses and ports of a reply to a peer."""
        address, port = self._sock.getsockname()[:2]
        own = from_text(address)
        if not any(own):
            own = unmapped(flow_of(peer)[1])
        client = unmapped(peer[8:24]) if self._wide else peer[4:8]
        return Direction(socket.IPPROTO_UDP, own, port, client, int.from_bytes(peer[2:4]))

    def _must_take_turns(self, now: float) -> bool:
        """Tell whether even a single query has to go through the fair queue."""
        return bool(self._waiting or self._backpressure.paused_senders(now))

    def _look_for_overflow(self) -> None:
        """Find the sender that fills the socket's buffer faster than even cached replies empty it."""
        if self._gauge is None:
            self._gauge = BufferGauge(self._sock)
        elif self._gauge.is_flooded():
            ((source, count),) = Counter(self._last_sources).most_common(1)
            if count > BATCH // 4:
                self._exchange.excess.note_overflow(source, self._gauge.lost, self._loop.time())

    def _client_keys(self, sources: Sequence[bytes], peers: Sequence[bytes]) -> Sequence[bytes]:
        """Return the keys under which the exchange knows some senders. Each begins with the address."""
        del peers
        return sources

    def _source_of(self, key: bytes) -> bytes:
        return key

    def _judge(self, datagrams: Iterable[Datagram], now: float) -> None:
        for wire, key, peer in datagrams:
            try:
                self._ask(wire, key, peer, now)
            except Exception as error:
                self._complaints.note(type(error).__name__, now, error)

    def _ask(self, wire: bytes, key: bytes, peer: bytes, now: float) -> None:
        action = self._exchange.query(wire, key, self, peer, now, stream=False)
        if action is not None:
            sink, reply, to = action
            sink.send(reply, to)

    def _queue(self, datagrams: list[Datagram], now: float) -> None:
        """Let queries wait for their senders' turns, and refuse those that find no room."""
        by_key: dict[bytes, list[Datagram]] = {}
        for datagram in datagrams:
            by_key.setdefault(datagram[1], []).append(datagram)
        by_key.pop(b"", None)  # No reply would reach these senders.
        was_empty = not self._waiting
        for key, sent in by_key.items():
            source = self._source_of(key)
            endpoint = self._exchange.clients.endpoint_key(source)
            if excess := self._waiting.add(endpoint, source, sent, now):
                for reply, peer in self._exchange.excess.refuse_unread(source, excess, now):
                    self.send(reply, peer)
        if was_empty and self._waiting:
            self._loop.call_soon(self._judge_some)

    def _judge_some(self) -> None:
        now = self._loop.time()
        datagrams = self._waiting.take(STEP, now, self._backpressure.paused_senders(now))
        self._judge(datagrams, now)
        if not self._waiting:
            return
        if datagrams:
            self._loop.call_soon(self._judge_some)
        else:
            # The loop has to sleep, or it would keep the GIL from the thread that writes to the kernel.
            self._loop.call_later(PAUSED_STEP_DELAY, self._judge_some)

    def _reply_from_cache(self, datagrams: Iterable[Datagram], now: float) -> list[Datagram]:
        """Queue the replies that are ready, and return the other datagrams."""
        replies, receivers, others = self._exchange.ready(datagrams, now)
        if len(self._wires) < QUEUE:
            self._wires += replies
            self._peers += receivers
        return others

    def trouble(self, code: int) -> None:
        """Go on: an error of one client's datagram does not matter to the others."""
