"""The relay's TCP: a connection is accepted inside only after the real server has accepted ours.

Otherwise closed ports would look open, and no client would fall back to a second address. So the uplink logs
and drops each SYN. We connect outside, and then send the same SYN in again: to our listener, or to be reset.
"""

from __future__ import annotations

import asyncio
import errno
import select
import socket
import struct
from contextlib import suppress
from functools import partial
from socket import AF_INET, AF_INET6, IPPROTO_TCP, SOCK_STREAM, SOL_SOCKET
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.linux.links import family_of
from dnsproxy.sandbox.sockets import REFUSE
from dnsproxy.sandbox.stream import Stream, reset_on_close

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from dnsproxy.sandbox.inspector import Inspector
    from dnsproxy.sandbox.network import Network
    from dnsproxy.sandbox.reading import NameCheck
    from dnsproxy.sandbox.sockets import Address, Poller

_UNCLAIMED = 5.0  # seconds that a connection outside waits for its client, which may have given up
_SPARE = 16  # sockets that are created in one call to the host's thread


class Syn(NamedTuple):
    """The first packet of a connection."""

    client: Address
    target: Address
    packet: bytes


def read_syn(packet: bytes) -> Syn | None:
    """Return a logged SYN with its checksum, which veth leaves unfinished; None behind IPv6 extensions."""
    if packet[0] >> 4 == 4:
        family, source, target, start = AF_INET, packet[12:16], packet[16:20], packet[0] % 16 * 4
    elif packet[6] == IPPROTO_TCP:
        family, source, target, start = AF_INET6, packet[8:24], packet[24:40], 40
    else:
        return None
    before, after = packet[: start + 16], packet[start + 18 :]  # the checksum
    # The one's complement sum of 16-bit words is the whole number modulo 0xFFFF (RFC 1071).
    total = int.from_bytes(source + target + before[start:] + after + bytes(len(packet) % 2))
    checksum = -(total + IPPROTO_TCP + len(packet) - start) % 0xFFFF
    source_port, target_port = struct.unpack_from("!HH", packet, start)
    return Syn(
        (socket.inet_ntop(family, source), source_port),
        (socket.inet_ntop(family, target), target_port),
        before + checksum.to_bytes(2) + after,
    )


class TcpRelay:
    """At most `limit` connections; further ones are reset, and counted in `overflows`."""

    def __init__(self, poller: Poller, network: Network, inspector: Inspector, limit: int) -> None:
        self._poller, self._host, self._inspector, self._limit = poller, network.host, inspector, limit
        self._raw = {
            family: network.uplink.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
            for family in network.families
        }
        self._spare: dict[int, list[socket.socket]] = {AF_INET: [], AF_INET6: []}
        self._dialling = 0
        self._held: dict[tuple[Address, Address], Syn] = {}
        self._unclaimed: dict[tuple[Address, Address], tuple[socket.socket, asyncio.TimerHandle]] = {}
        self.streams: set[Stream] = set()
        self.overflows = 0

    def on_syn(self, syn: Syn) -> None:
        """Connect to the target of a SYN, unless it is a retransmission."""
        key = syn.client, syn.target
        if key in self._unclaimed:
            self._inject(syn, 0)
            return
        known, self._held[key] = key in self._held, syn
        if not known:
            self._dial([syn.target], partial(self._release, key))

    def _release(self, key: tuple[Address, Address], outer: socket.socket | None) -> None:
        if outer is None:
            self._inspector.failed(key[1])
        else:
            timer = asyncio.get_running_loop().call_later(_UNCLAIMED, self._abandon, key)
            self._unclaimed[key] = outer, timer
        self._inject(self._held.pop(key), REFUSE if outer is None else 0)

    def _abandon(self, key: tuple[Address, Address]) -> None:
        self._poller.close(self._unclaimed.pop(key)[0])

    def _inject(self, syn: Syn, mark: int) -> None:
        raw = self._raw[family_of(syn.target[0])]
        raw.setsockopt(SOL_SOCKET, socket.SO_MARK, mark)
        with suppress(OSError):  # the client sends it again
            raw.sendto(syn.packet, (syn.target[0], 0))

    def serve(self, listener: socket.socket, targets: Sequence[Address]) -> None:
        """Carry a listener's connections to the first of `targets` that accepts, or else to their own."""
        listener.listen(self._limit)
        self._poller.watch(listener, lambda _: self._accept(listener, targets))

    def _accept(self, listener: socket.socket, targets: Sequence[Address]) -> None:
        try:
            inner, client = listener.accept()
        except OSError:
            return
        inner.setblocking(False)
        target = inner.getsockname()[:2]
        if targets:
            self._dial(targets, partial(self.join, inner))
        elif (found := self._unclaimed.pop((client[:2], target), None)) is None:
            self.join(inner, None)
        else:
            outer, timer = found
            timer.cancel()
            self.join(inner, outer, self._inspector.connected(target))

    def join(
        self,
        inner: socket.socket,
        outer: socket.socket | None,
        check: NameCheck | None = None,
    ) -> None:
        """Carry the data between two sockets; without `outer`, reset `inner`."""
        if outer is None:
            reset_on_close(inner)
            inner.close()
        else:
            # The command's own probes end at the relay, so ours have to notice a dead server.
            outer.setsockopt(SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            outer.setsockopt(IPPROTO_TCP, socket.TCP_KEEPIDLE, 60)
            self.streams.add(Stream(self._poller, inner, outer, check, self.streams.discard))

    def reserve(self) -> bool:
        """Count a connection that is served elsewhere until `unreserve`. False if there is no room."""
        has_room = self._has_room()
        self._dialling += has_room
        return has_room

    def unreserve(self) -> None:
        """Give up the room that `reserve` has taken."""
        self._dialling -= 1

    def _has_room(self) -> bool:
        full = len(self.streams) + len(self._unclaimed) + self._dialling >= self._limit
        self.overflows += full
        return not full

    def _dial(self, targets: Sequence[Address], done: Callable[[socket.socket | None], None]) -> None:
        """Call back with a connection to the first target that accepts, or with None."""
        if not (self._has_room() and targets):
            done(None)
            return
        try:
            outer = self._socket(family_of(targets[0][0]))
        except OSError:
            self._dial(targets[1:], done)
            return

        def finish(events: int) -> None:
            self._dialling -= 1
            if events & select.EPOLLERR and not _has_data(outer):  # a server may greet and reset at once
                self._poller.close(outer)
                self._dial(targets[1:], done)
            else:
                done(outer)

        self._dialling += 1
        if outer.connect_ex(targets[0]) in (0, errno.EINPROGRESS):
            self._poller.watch(outer, finish, select.EPOLLOUT | select.EPOLLONESHOT)
        else:
            finish(select.EPOLLERR)

    def _socket(self, family: int) -> socket.socket:
        spare = self._spare[family]
        if not spare:
            kind = SOCK_STREAM | socket.SOCK_NONBLOCK
            spare += self._host.call(lambda: [socket.socket(family, kind) for _ in range(_SPARE)])
        return spare.pop()


def _has_data(sock: socket.socket) -> bool:
    try:
        return bool(sock.recv(1, socket.MSG_PEEK))
    except OSError:
        return False
