"""The owners of the sockets in this network namespace, by sock_diag(7). That needs no privileges."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux.netlink import DUMP, REQUEST, attributes, messages

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.linux.flows import Direction

NETLINK_SOCK_DIAG: Final = 4  # linux/netlink.h

# linux/sock_diag.h and linux/inet_diag.h
_SOCK_DIAG_BY_FAMILY: Final = 20
_INET_DIAG_MARK: Final = 15  # only with CAP_NET_ADMIN
_INET_DIAG_CGROUP_ID: Final = 21  # from Linux 5.8 on
_ALL_STATES, _NO_COOKIE = 0xFFFFFFFF, b"\xff" * 8
_TCP_ESTABLISHED, _TCP_LISTEN = 1, 10  # A connected UDP socket has the first state too.
_REQUEST: Final = Struct("=IHH8x BBxxI 2s2s16s16sI8s")  # nlmsghdr, inet_diag_req_v2 with inet_diag_sockid
_SOCKET: Final = Struct("=xB62xII")  # of inet_diag_msg: the state, the user and the inode


class Owner(NamedTuple):
    """The user who has made a socket, and the ID of its control group, or 0."""

    uid: int
    cgroup: int
    mark: int = 0  # that the socket gives its packets
    is_connected: bool = False


def owner_of(diag: socket.socket, sent: Direction, interface: int = 0) -> Owner | None:
    """Return the owner of the TCP or UDP socket that sends these packets, whether it is connected or not.

    A socket that is bound to an interface is found only with the number of that `interface`.
    """
    family = socket.AF_INET if len(sent.source) == 4 else socket.AF_INET6
    # For UDP, the kernel takes the two ends in the opposite order.
    protocol, source, source_port, target, port = (
        sent.reversed() if sent.protocol == socket.IPPROTO_UDP else sent
    )
    ends = source_port.to_bytes(2), port.to_bytes(2), source, target
    head = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, REQUEST, family, protocol, _ALL_STATES
    found = list(_ask(diag, _REQUEST.pack(*head, *ends, interface, _NO_COOKIE)))
    return found[0] if found else None


def udp_owners(diag: socket.socket, port: int) -> Iterator[Owner]:
    """Yield the owners of the UDP sockets that are bound to a port."""
    ends = port.to_bytes(2), b"", b"", b""
    for family in (socket.AF_INET, socket.AF_INET6):
        head = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, REQUEST | DUMP, family, socket.IPPROTO_UDP, _ALL_STATES
        yield from list(_ask(diag, _REQUEST.pack(*head, *ends, 0, _NO_COOKIE)))


def _ask(diag: socket.socket, request: bytes) -> Iterator[Owner]:
    """Yield the owners in the answer. The kernel has answered when `send` returns."""
    diag.send(request)
    with suppress(BlockingIOError):
        while True:
            for message in messages(diag.recv(32_768)):
                if message.kind != _SOCK_DIAG_BY_FAMILY:  # an error, or the end of a list
                    return
                state, uid, inode = _SOCKET.unpack_from(message.body)
                # A closed socket has no inode. In place of a missing one, the kernel offers a listener.
                if inode and state != _TCP_LISTEN:
                    parts = attributes(message.body, _SOCKET.size)
                    cgroup = int.from_bytes(parts.get(_INET_DIAG_CGROUP_ID, b""), sys.byteorder)
                    mark = int.from_bytes(parts.get(_INET_DIAG_MARK, b""), sys.byteorder)
                    yield Owner(uid, cgroup, mark, is_connected=state == _TCP_ESTABLISHED)
