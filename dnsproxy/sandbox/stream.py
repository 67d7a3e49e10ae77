"""Carries one TCP connection between two sockets.

Data is peeked at, sent, and only then taken from its socket. What the receiver has no room for stays in the
kernel and slows the sender, so a connection needs no buffer here.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from functools import partial
from select import EPOLLERR, EPOLLET, EPOLLIN, EPOLLOUT, EPOLLRDHUP
from typing import TYPE_CHECKING

from dnsproxy.sandbox.sockets import BATCH
from dnsproxy.wire import clienthello

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.sandbox.sockets import Poller

_BUFFER = memoryview(bytearray(256 * 1024))
_PEEK, _DISCARD = int(socket.MSG_PEEK), int(socket.MSG_TRUNC)


class Direction:
    """One half of a connection. With `check`, nothing passes until that has accepted the TLS name."""

    def __init__(
        self, source: socket.socket, sink: socket.socket, check: Callable[[bytes | None], bool] | None = None
    ) -> None:
        self.source, self.sink, self.check = source, sink, check
        self.readable = self.hung_up = self.finished = False
        self.writable = True
        self.octets = 0

    @property
    def ready(self) -> bool:
        """Whether there may be something to move."""
        return self.readable and self.writable and not self.finished

    def move(self) -> None:
        """Move one piece of data, or the end of it. OSError if the connection is broken or refused."""
        try:
            size = self.source.recv_into(_BUFFER, 0, _PEEK)
        except BlockingIOError:
            self.readable = False
            return
        if not size:
            self.finished = True
            if self.check is not None:
                self.check(b"")
            self.sink.shutdown(socket.SHUT_WR)
            return
        if self.check is not None:
            try:
                name = clienthello.server_name(_BUFFER[:size])
            except clienthello.IncompleteError:
                if not self.hung_up:
                    self.readable = False
                    return
                name = None
            check, self.check = self.check, None
            if not check(name):
                raise ConnectionRefusedError
        try:
            sent = self.sink.send(_BUFFER[:size])
        except BlockingIOError:
            self.writable = False
            return
        self.writable = sent == size
        self.octets += self.source.recv_into(_BUFFER, sent, _DISCARD)


class Stream:
    """Both halves. `closed` is called when the sockets are closed."""

    def __init__(
        self,
        poller: Poller,
        inner: socket.socket,
        outer: socket.socket,
        check: Callable[[bytes | None], bool] | None,
        closed: Callable[[Stream], None],
    ) -> None:
        self._poller, self._closed = poller, closed
        self._scheduled = False
        self.up, self.down = Direction(inner, outer, check), Direction(outer, inner)
        for reading, writing in (self.up, self.down), (self.down, self.up):
            reading.source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            events = EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET
            poller.watch(reading.source, partial(self._on_events, reading, writing), events)

    def _on_events(self, reading: Direction, writing: Direction, events: int) -> None:
        reading.readable |= bool(events & EPOLLIN)
        reading.hung_up |= bool(events & EPOLLRDHUP)
        writing.writable |= bool(events & EPOLLOUT)
        if events & EPOLLERR and reading.finished:  # no read is left that would find the error
            self._close(reset=True)
        elif not self._scheduled:
            self._pump(reading, writing)

    def _pump(self, *directions: Direction) -> None:
        self._scheduled = False
        try:
            for direction in directions:
                for _ in range(BATCH):
                    if not direction.ready:
                        break
                    direction.move()
        except OSError:  # a reset stays a reset, or half a download would look whole
            self._close(reset=True)
            return
        if self.up.finished and self.down.finished:
            self._close()
        elif self.up.ready or self.down.ready:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._pump, *directions)

    def _close(self, *, reset: bool = False) -> None:
        for sock in self.up.source, self.down.source:
            if reset and sock.fileno() >= 0:
                reset_on_close(sock)
            self._poller.close(sock)
        self._closed(self)


def reset_on_close(sock: socket.socket) -> None:
    """Have the peer see an error instead of the end of the data."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
