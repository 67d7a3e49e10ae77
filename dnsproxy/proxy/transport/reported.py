"""Replies to queries that came in a report of the firewall instead of through a socket."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.wire.addresses import from_text, to_text, unmapped

if TYPE_CHECKING:
    from dnsproxy.wire.refused import Refused

_IP_PKTINFO: Final = 8  # linux/in.h
_MAPPED: Final = bytes(10) + b"\xff\xff"  # goes before an IPv4 address on a dual-stack socket


class ReportedQueries:
    """A sink that sends from the UDP socket of a listener. Its peers are the reports."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock

    def is_target(self, packet: Refused) -> bool:
        """Tell whether a packet was on its way to this socket."""
        text, port, *_ = self._socket.getsockname()
        address = unmapped(from_text(text))
        if port != packet.port:
            return False
        if any(address):
            return address == packet.target
        if len(address) > len(packet.target):
            return not self._socket.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
        return len(address) == len(packet.target)

    def send(self, wire: bytes, peer: Refused) -> None:
        """Reply from the address that the query was sent to."""
        assert peer.query is not None
        client, server, link = peer.source, peer.target, peer.query.link
        if self._socket.family == socket.AF_INET:
            sender = socket.IPPROTO_IP, _IP_PKTINFO, struct.pack("I4s4x", link, server)
        else:
            if len(client) == 4:
                client, server = _MAPPED + client, _MAPPED + server
            sender = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, struct.pack("16sI", server, link)
        with suppress(OSError):  # the client asks again, as after any lost datagram
            self._socket.sendmsg([wire], [sender], 0, (to_text(client), peer.query.source_port))
