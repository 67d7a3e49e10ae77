"""Many datagrams in one system call: recvmmsg(2) and sendmmsg(2) through ctypes.

A system call costs Python about a microsecond before the kernel does anything, and a datagram needs a receive
and a send. So one call moves up to `BATCH` datagrams, and each datagram costs only a slice or two more. The
memory for the kernel is laid out once:

    mmsghdr[64]     one per datagram: pointers to its parts; the kernel writes their lengths
    iovec[64]       one per datagram: a pointer to its octets
    peers           one slot per datagram: sockaddr, and for wildcard sockets the control message
    data            the octets

*Receiving:* each datagram has a fixed place in `data`, one octet larger than the limit, so that the length
shows a datagram that is too large. All lengths are unpacked from the mmsghdr array at once. (The kernel also
writes the lengths of sockaddr and control message. Both always fill their places, so they are never reset.)
*Sending:* the datagrams are joined and copied to `data` at once, and the iovecs point into it.

A *peer* is a slot as it was received: 16 or 32 octets of sockaddr (28 and padding for IPv6), and the control
message if the socket is bound to a wildcard address. The reply is sent with the same slot. So it goes to the
client *and* leaves from the address that the client asked (ip(7) IP_PKTINFO, ipv6(7) IPV6_PKTINFO; RFC 2181
section 4.1: clients drop replies from other addresses). For an IPv4 client on a dual-stack socket the kernel
uses an IPV6_PKTINFO with mapped addresses in both directions. The interface index in it is set to 0, because
with an index replies bypass the routing table. (The index of link-local peers is in the sockaddr.)

The calls never block (MSG_DONTWAIT), so they keep the GIL (PyDLL). Otherwise a busy thread could take it for
a switch interval, 5 ms, during every call.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import socket
from array import array
from errno import EAGAIN, EINTR
from functools import cache
from itertools import accumulate
from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

BATCH: Final = 64
LARGEST_DATAGRAM: Final = 65_535  # no UDP payload is larger

IP_PKTINFO: Final = 8  # linux/in.h; the socket module has it from 3.12 on
_LINE: Final = 64  # slots of `data` start on a cache line


class _Iovec(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


class _Header(ctypes.Structure):
    """struct msghdr."""

    _fields_ = (
        ("name", ctypes.c_void_p),
        ("name_length", ctypes.c_uint32),
        ("iovec", ctypes.c_void_p),
        ("iovec_count", ctypes.c_size_t),
        ("control", ctypes.c_void_p),
        ("control_length", ctypes.c_size_t),
        ("flags", ctypes.c_int),
    )


class _Message(ctypes.Structure):
    """struct mmsghdr; `length` is that of the datagram."""

    _fields_ = (("header", _Header), ("length", ctypes.c_uint32))


_Messages = _Message * BATCH
_Iovecs = _Iovec * BATCH
_LENGTH: Final = f"{_Message.length.offset}xI{ctypes.sizeof(_Message) - _Message.length.offset - 4}x"

_libc = ctypes.PyDLL(None, use_errno=True)
_NOWAIT: Final = int(socket.MSG_DONTWAIT)
_NULL: Final = ctypes.c_void_p(None)
_NO_INTERFACES: Final = memoryview(array("I", bytes(4 * BATCH)))


class Layout(NamedTuple):
    """The parts of a peer: octets of sockaddr and control message, and where the interface is.

    `address` is the format (struct) that takes the address out of a sockaddr.
    """

    name: int
    control: int
    interface: int
    address: str

    @property
    def padded(self) -> int:
        """The octets of a sockaddr with its padding."""
        return (self.name + 7) & ~7

    @property
    def peer(self) -> int:
        """The octets of a peer."""
        return self.padded + self.control


CONNECTED: Final = Layout(0, 0, 0, "")
_IPV4: Final = Layout(16, 0, 0, "4x4s8x")
_IPV6: Final = Layout(28, 0, 0, "8x16s8x")  # with the padding
# CMSG_SPACE of in_pktinfo (index, local address, address) and in6_pktinfo (address, index)
_ANY_IPV4: Final = _IPV4._replace(control=socket.CMSG_SPACE(12), interface=16 + socket.CMSG_LEN(0))
_ANY_IPV6: Final = _IPV6._replace(control=socket.CMSG_SPACE(20), interface=32 + socket.CMSG_LEN(16))


def layout_of(sock: socket.socket) -> Layout:
    """Return the layout of a bound UDP socket. A wildcard socket will report destinations from now on."""
    wide = sock.family == socket.AF_INET6
    if sock.getsockname()[0] not in ("0.0.0.0", "::", "::ffff:0.0.0.0"):
        return _IPV6 if wide else _IPV4
    if wide:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        return _ANY_IPV6
    sock.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
    return _ANY_IPV4


def flow_of(peer: bytes) -> tuple[bytes, bytes]:
    """Return the client's port and our address, both packed, of a peer of a wildcard socket."""
    if len(peer) == _ANY_IPV4.peer:
        return peer[2:4], peer[_ANY_IPV4.interface + 8 : _ANY_IPV4.interface + 12]
    return peer[2:4], peer[_ANY_IPV6.interface - 16 : _ANY_IPV6.interface]


@cache  # A list takes about 100 kB, and most layouts have the same formats.
def _structs_by_count(item_format: str) -> list[Struct]:
    """Return the formats of batches with 0 to `BATCH` items."""
    return [Struct(item_format * count) for count in range(BATCH + 1)]


class _Memory:
    """The headers of a batch, with all values that do not change from call to call."""

    def __init__(self, octets: int, layout: Layout) -> None:
        self.data = mmap.mmap(-1, octets)  # its pages come into being when they are touched
        self.peers = mmap.mmap(-1, BATCH * max(layout.peer, 1))
        self.base = ctypes.addressof(ctypes.c_char.from_buffer(self.data))
        self.messages = _Messages()
        self.iovecs = _Iovecs()
        peers = ctypes.addressof(ctypes.c_char.from_buffer(self.peers))
        for at, message in enumerate(self.messages):
            header = message.header
            header.iovec = ctypes.addressof(self.iovecs) + at * ctypes.sizeof(_Iovec)
            header.iovec_count = 1
            if layout.name:
                header.name = peers + at * layout.peer
                header.name_length = layout.name
            if layout.control:
                header.control = peers + at * layout.peer + layout.padded
                header.control_length = layout.control
        self.pointer = ctypes.c_void_p(ctypes.addressof(self.messages))


class Receiver:
    """Room to receive one batch in; one serves every socket of a loop that has the same layout."""

    def __init__(self, limit: int, layout: Layout) -> None:
        """Datagrams of more than `limit` octets are refused."""
        stride = -(-(limit + 1) // _LINE) * _LINE
        self._memory = memory = _Memory(BATCH * stride, layout)
        self._data = memory.data
        self._limit = limit
        self._starts = tuple(range(0, BATCH * stride, stride))
        for iovec, start in zip(memory.iovecs, self._starts, strict=True):
            iovec.base = memory.base + start
            iovec.length = limit + 1
        self._headers = memoryview(memory.messages).cast("B")
        self._lengths = _structs_by_count(_LENGTH)
        self._peers = _structs_by_count(f"{layout.peer}s")
        self._addresses = _structs_by_count(f"{layout.address}{layout.control}x")
        self._interfaces: memoryview | None = None
        if layout.control:
            words = memoryview(memory.peers).cast("I")
            self._interfaces = words[layout.interface // 4 :: layout.peer // 4]

    def receive(self, fd: int) -> list[bytes]:
        """Return the datagrams waiting at a socket, at most `BATCH`; one that is too large comes back empty.

        Raises OSError if the socket reports an error instead, such as ECONNREFUSED.
        """
        count = _libc.recvmmsg(fd, self._memory.pointer, BATCH, _NOWAIT, _NULL)
        if count < 0:
            code = ctypes.get_errno()
            if code in (EAGAIN, EINTR):
                return []
            raise OSError(code, os.strerror(code))
        data = self._data
        lengths = self._lengths[count].unpack_from(self._headers)
        if count == 1:  # usual in a quiet network, where most time goes to code that is not in the cache
            return [data[: lengths[0]] if lengths[0] <= self._limit else b""]
        wires = [data[at : at + length] for at, length in zip(self._starts, lengths, strict=False)]
        if count and max(lengths) > self._limit:
            return [wire if len(wire) <= self._limit else b"" for wire in wires]
        return wires

    def peers(self, count: int) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
        """Return the addresses and the peers of the `count` datagrams received last."""
        if self._interfaces is not None:
            self._interfaces[:] = _NO_INTERFACES
        memory = self._memory.peers
        return self._addresses[count].unpack_from(memory), self._peers[count].unpack_from(memory)


class Sender:
    """Room to send one batch from; one serves every socket of a loop that has the same layout."""

    def __init__(self, layout: Layout) -> None:
        self._memory = memory = _Memory(BATCH * LARGEST_DATAGRAM, layout)
        self._named = layout.peer > 0
        self._data = memory.data
        self._peers = memory.peers
        self._iovecs = memoryview(memory.iovecs).cast("B")
        self._places = _structs_by_count("NN")

    def send(self, fd: int, wires: Sequence[bytes], peers: Sequence[bytes]) -> int:
        """Hand up to `BATCH` datagrams to the kernel; return how many it took, or -errno if not the first.

        `peers` are those of a receiver with the same layout, one per datagram; unused on connected sockets.
        """
        count = len(wires)
        if count == 1:
            places = [self._memory.base, len(wires[0])]
        else:
            places = [0] * (2 * count)
            places[1::2] = lengths = list(map(len, wires))
            places[::2] = accumulate(lengths[:-1], initial=self._memory.base)
        self._places[count].pack_into(self._iovecs, 0, *places)
        joined = b"".join(wires)
        self._data[: len(joined)] = joined
        if self._named:
            named = b"".join(peers)
            self._peers[: len(named)] = named
        sent: int = _libc.sendmmsg(fd, self._memory.pointer, count, _NOWAIT)
        return sent if sent > 0 else -ctypes.get_errno()
