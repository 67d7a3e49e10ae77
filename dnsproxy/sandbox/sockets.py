"""What the TCP and the UDP half of the relay share."""

from __future__ import annotations

import asyncio
import select
import socket
from socket import AF_INET, AF_INET6, IPPROTO_IP, IPPROTO_IPV6, SOL_SOCKET
from typing import TYPE_CHECKING, Any, TypeAlias

from dnsproxy.linux.links import family_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.linux.netns import Namespace

Address: TypeAlias = tuple[Any, ...]  # as the socket module has it: text, port, and for IPv6 maybe a zone

REFUSE = 1  # the mark of a packet that the uplink answers as a closed port does
BATCH = 16  # reads of one socket before others have their turn
# The size of each buffer between the command and the relay, in octets. What waits there looks sent to the
# command, so on a slow line large buffers would use up its timeout for the reply.
UPLOAD_BUFFER = 192 * 1024
LOOPBACK = {AF_INET: "127.0.0.1", AF_INET6: "::1"}
_TRANSPARENT = {AF_INET: (IPPROTO_IP, 19), AF_INET6: (IPPROTO_IPV6, 75)}


def bound(namespace: Namespace, kind: int, address: Address) -> socket.socket:
    """Return a transparent socket, which may have any address."""
    sock = namespace.socket(family := family_of(address[0]), kind)
    try:
        sock.setsockopt(SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(*_TRANSPARENT[family], 1)
        if family == AF_INET6:
            sock.setsockopt(IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(SOL_SOCKET, socket.SO_RCVBUF, UPLOAD_BUFFER)
        sock.bind(address)
    except OSError:
        sock.close()
        raise
    return sock


class Poller:
    """An epoll inside the event loop. Unlike the loop's own it has edges, so a socket is registered once."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._callbacks: dict[int, Callable[[int], None]] = {}
        asyncio.get_running_loop().add_reader(self._epoll.fileno(), self.dispatch)

    def watch(
        self, sock: socket.socket, callback: Callable[[int], None], events: int = select.EPOLLIN
    ) -> None:
        """Call back with the events of a socket, instead of a former callback."""
        register = self._epoll.modify if sock.fileno() in self._callbacks else self._epoll.register
        register(sock, events)
        self._callbacks[sock.fileno()] = callback

    def close(self, sock: socket.socket) -> None:
        """Close a socket, watched or not."""
        self._callbacks.pop(sock.fileno(), None)
        sock.close()

    def dispatch(self) -> bool:
        """Handle the events that are there, and tell whether there were any."""
        ready = [(fd, self._callbacks[fd], events) for fd, events in self._epoll.poll(0, 64)]
        for fd, callback, events in ready:
            if (
                self._callbacks.get(fd) is callback
            ):  # an earlier callback may have closed or reused the number
                callback(events)
        return bool(ready)
