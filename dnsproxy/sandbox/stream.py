"""Carries one TCP connection between two sockets.

Data is peeked at, sent, and only then taken from its socket. What the receiver has no room for stays in the
kernel and slows the sender, so a connection needs no buffer here. Bulk data takes a pipe while one is free.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import struct
from contextlib import suppress
from functools import partial
from select import EPOLLERR, EPOLLET, EPOLLIN, EPOLLOUT, EPOLLRDHUP
from termios import FIONREAD, TIOCOUTQ
from typing import TYPE_CHECKING

from dnsproxy.sandbox import pipes
from dnsproxy.sandbox.reading import Reading
from dnsproxy.sandbox.sockets import BATCH

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.sandbox.reading import NameCheck
    from dnsproxy.sandbox.sockets import Poller

_LINGER = 5.0  # seconds that a reset waits for a receiver that takes nothing
_TCP_CLOSE = b"\7"  # the state in TCP_INFO
_BUFFER = memoryview(bytearray(256 * 1024))
_PIPES = pipes.Pipes()
_BULK = 16 * 1024  # octets in one read
_PEEK, _DISCARD = int(socket.MSG_PEEK), int(socket.MSG_TRUNC)


class Direction:
    """One half of a connection. With `check`, nothing passes until that has accepted the first name."""

    def __init__(self, source: socket.socket, sink: socket.socket, check: NameCheck | None = None) -> None:
        self.source, self.sink = source, sink
        self.reading = Reading(check) if check else None  # until no further name can come
        self.answers: Reading | None = None  # the reading of the other half, if this one is the server's
        self._read = 0  # octets that are still in the source, and that `reading` has seen
        self.readable = self.hung_up = self.finished = False
        self.writable = True
        self.octets = 0
        self._bulk = False
        self._pipe: tuple[int, int] | None = None
        self._piped = 0  # octets in it

    @property
    def ready(self) -> bool:
        """Whether there may be something to move."""
        return self.readable and self.writable and not self.finished

    @property
    def acknowledged(self) -> int:
        """The octets that the receiver has taken. `octets` also counts those that wait in the sink."""
        return self.octets - _queued(self.sink, TIOCOUTQ)

    def move(self) -> None:
        """Move one piece of data, or the end of it. OSError if the connection is broken or refused."""
        if self.reading is not None and self.reading.is_over:
            self.reading = None
        if self.reading is not None or not (self._bulk and self._splice()):
            self._copy()

    def _splice(self) -> bool:
        """Return False if nothing came. Only `_copy` can tell why: splice also stops at urgent data."""
        self._pipe = self._pipe or _PIPES.take()
        if self._pipe is None:
            return False
        with suppress(BlockingIOError):
            self._piped = self._piped or os.splice(self.source.fileno(), self._pipe[1], pipes.SIZE)
        if found := self._piped:
            try:
                self._piped -= os.splice(self._pipe[0], self.sink.fileno(), found)
            except BlockingIOError:
                self.writable = False
            self.octets += found - self._piped
        if not self._piped:
            self.release_pipe()
        return bool(found)

    def release_pipe(self) -> None:
        """Give the pipe back, with whatever it holds."""
        if self._pipe is not None:
            _PIPES.give_back(self._pipe, self._piped)
        self._pipe, self._piped = None, 0

    def _copy(self) -> None:
        try:
            size = self.source.recv_into(_BUFFER, 0, _PEEK)
        except BlockingIOError:
            self.readable = False
            return
        if not size:
            self.finished = True
            if self.reading is not None:
                self.reading.client_finished()
            self.sink.shutdown(socket.SHUT_WR)
            return
        if self.reading is not None:
            self.reading.from_client(bytes(_BUFFER[self._read : size]), is_last=self.hung_up)
            self._read = max(self._read, size)
            if not self.reading.has_begun:
                self.readable = False
                return
        try:
            sent = self.sink.send(_BUFFER[:size])
        except BlockingIOError:
            self.writable = False
            return
        if self.answers is not None:
            self.answers.from_server(_BUFFER[:sent])
        self._read = max(0, self._read - sent)
        self._bulk = size >= _BULK
        self.octets += self.source.recv_into(_BUFFER, sent, _DISCARD)

    def flush(self) -> int:
        """Move data of a broken connection, but not its end. Return the octets that can still arrive."""
        if self.sink.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _TCP_CLOSE:
            # Nobody takes this data any more, but its sender may read ours only once it is rid of its own.
            with suppress(OSError):
                self.source.recv_into(_BUFFER, 0, _DISCARD)
            return 0
        if self._piped or _queued(self.source, FIONREAD):
            with suppress(OSError):
                self.move()
        return self._piped + _queued(self.source, FIONREAD) + _queued(self.sink, TIOCOUTQ)


class Stream:
    """Both halves. `closed` is called when the sockets are closed."""

    def __init__(
        self,
        poller: Poller,
        inner: socket.socket,
        outer: socket.socket,
        check: NameCheck | None,
        closed: Callable[[Stream], None],
    ) -> None:
        self._poller, self._closed = poller, closed
        self._scheduled = self._broken = False
        self.up, self.down = Direction(inner, outer, check), Direction(outer, inner)
        self.down.answers = self.up.reading
        for reading, writing in (self.up, self.down), (self.down, self.up):
            reading.source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            events = EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET
            poller.watch(reading.source, partial(self._on_events, reading, writing), events)

    def _on_events(self, reading: Direction, writing: Direction, events: int) -> None:
        reading.readable |= bool(events & EPOLLIN)
        reading.hung_up |= bool(events & EPOLLRDHUP)
        writing.writable |= bool(events & EPOLLOUT)
        self._broken |= bool(events & EPOLLERR)
        if not self._scheduled:
            self._pump(reading, writing)

    def _pump(self, *directions: Direction) -> None:
        self._scheduled = False
        try:
            for direction in directions:
                for _ in range(BATCH):
                    if not direction.ready:
                        break
                    direction.move()
        except OSError:
            self._broken = True
        if self._broken:
            self._reset()
        elif self.up.finished and self.down.finished:
            self._close()
        elif self.up.ready or self.down.ready:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._pump, *directions)

    def _reset(self, before: int = 0, deadline: float = 0.0) -> None:
        """Pass on a reset, or half a download would look whole; but first the data that came before it."""
        loop = asyncio.get_running_loop()
        is_admitted = self.up.reading is None or self.up.reading.has_begun
        left = self.up.flush() + self.down.flush() if is_admitted else 0
        if left != before:
            deadline = loop.time() + _LINGER
        if left and loop.time() < deadline:
            self._scheduled = True
            loop.call_later(0.01, self._reset, left, deadline)
        else:
            self._close(reset=True)

    def _close(self, *, reset: bool = False) -> None:
        for direction in self.up, self.down:
            if reset:
                reset_on_close(direction.source)
            direction.release_pipe()
            self._poller.close(direction.source)
        self._closed(self)


def _queued(sock: socket.socket, request: int) -> int:
    return int(struct.unpack("i", fcntl.ioctl(sock, request, bytes(4)))[0])


def reset_on_close(sock: socket.socket) -> None:
    """Have the peer see an error instead of the end of the data."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
