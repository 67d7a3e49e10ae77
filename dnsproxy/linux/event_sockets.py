"""Reads netlink sockets that get events, and so can overflow.

After an overflow, the next read fails with ENOBUFS. The kernel then drops all further events, without another
error, until the socket is empty. So call `discard_events` first, and only then read the present state.
"""

from __future__ import annotations

import asyncio
import errno
import select
import socket
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@contextmanager
def watching(descriptor: int, read: Callable[[], None]) -> Iterator[None]:
    """Call `read` from the event loop whenever a socket has data or an error."""
    loop = asyncio.get_running_loop()
    # uvloop drops the reader of a descriptor that reports an error. An epoll only ever becomes readable.
    with select.epoll() as poll:
        poll.register(descriptor, select.EPOLLIN)
        loop.add_reader(poll.fileno(), read)
        try:
            yield
        finally:
            loop.remove_reader(poll.fileno())


def discard_events(events: socket.socket) -> None:
    """Empty a socket, so that it gets every later event."""
    while True:
        try:
            events.recv(1, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
