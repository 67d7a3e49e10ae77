"""The Python floor: a forwarder of queries that does nothing else, on the sockets of dnsproxy.

    python floor.py PORT UPSTREAM       serves 127.0.0.1:PORT, asks 127.0.0.1:UPSTREAM

Each question goes out with a random ID and random letter case, and an answer has to repeat both. There is no
policy, no timeout, no limit and no address that has to be learned. So no Python program that forwards with
these sockets and this safety can be faster.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
import sys
from typing import TYPE_CHECKING

from dnsproxy.daemon import eventloop
from dnsproxy.proxy.transport.mmsg import CONNECTED, LARGEST_DATAGRAM, Receiver, Sender, layout_of
from dnsproxy.proxy.transport.udp import Datagrams

if TYPE_CHECKING:
    from collections.abc import Sequence

CASES = [
    bytes(each - 32 if 97 <= each <= 122 and random.random() < 0.5 else each for each in range(256))
    for _ in range(1024)
]


class Clients(Datagrams):
    """The socket that clients ask."""

    servers: Servers

    def take(self, wires: Sequence[bytes], now: float) -> None:
        """Forward the queries of one batch."""
        del now
        pending, send = self.servers.pending, self.servers.send
        noise = memoryview(os.urandom(4 * len(wires))).cast("H")
        for wire, peer, ident, case in zip(
            wires, self._receiver.peers(len(wires))[1], noise[::2], noise[1::2], strict=True
        ):
            end = wire.find(0, 12) + 5
            asked = wire[12 : end - 4].translate(CASES[case % 1024]) + wire[end - 4 : end]
            key = ident.to_bytes(2)
            pending[key] = asked, wire, end, peer
            send(key + wire[2:12] + asked + wire[end:], b"")

    def trouble(self, code: int) -> None:
        """Go on."""


class Servers(Datagrams):
    """The socket that asks the upstream server."""

    clients: Clients

    def __init__(self, *arguments: object) -> None:
        self.pending: dict[bytes, tuple[bytes, bytes, int, bytes]] = {}
        super().__init__(*arguments)  # type: ignore[arg-type]

    def take(self, wires: Sequence[bytes], now: float) -> None:
        """Return the answers of one batch."""
        del now
        take, send = self.pending.pop, self.clients.send
        for wire in wires:
            asked, query, end, peer = take(wire[:2], (b"", b"", 0, b""))
            if asked and wire.startswith(asked, 12) and wire[2] & 0x80:
                send(query[:2] + wire[2:12] + query[12:end] + wire[end:], peer)

    def trouble(self, code: int) -> None:
        """Go on."""


async def serve(port: int, upstream: int) -> int:
    """Forward until the process is ended."""
    loop = asyncio.get_running_loop()
    front, back = (socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) for _ in range(2))
    front.bind(("127.0.0.1", port))
    back.connect(("127.0.0.1", upstream))
    layout = layout_of(front)
    clients = Clients(front, Receiver(4096, layout), Sender(layout), loop)
    clients.servers = Servers(back, Receiver(LARGEST_DATAGRAM, CONNECTED), Sender(CONNECTED), loop)
    clients.servers.clients = clients
    await loop.create_future()
    return 0


if __name__ == "__main__":
    eventloop.run(serve(int(sys.argv[1]), int(sys.argv[2])))
