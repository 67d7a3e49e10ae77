"""All sockets on which queries arrive, over UDP and TCP: served, paused and closed together."""

from __future__ import annotations

from socket import SOCK_DGRAM
from typing import TYPE_CHECKING

from dnsproxy.transport.tcp import TcpListener
from dnsproxy.transport.udp import UdpListener

if TYPE_CHECKING:
    import asyncio
    import socket
    from collections.abc import Iterable

    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.transport.tcp import Streams


class Listeners:
    """The listeners of one proxy. `streams` limits their TCP connections together."""

    def __init__(self, exchange: Exchange, loop: asyncio.AbstractEventLoop, streams: Streams) -> None:
        self._exchange = exchange
        self._loop = loop
        self._streams = streams
        self._listeners: list[UdpListener | TcpListener] = []

    async def serve(self, sockets: Iterable[socket.socket]) -> None:
        """Answer queries on bound sockets from here on, and own them."""
        for sock in sockets:
            if sock.type == SOCK_DGRAM:
                self._listeners.append(UdpListener(sock, self._exchange, self._loop))
            else:
                listener = TcpListener(sock, self._exchange, self._loop, self._streams)
                await listener.start()
                self._listeners.append(listener)

    @property
    def connections(self) -> int:
        """The number of open TCP connections."""
        return self._streams.open

    def pause(self) -> None:
        """Take no more queries and connections; answer the queries that were taken."""
        for listener in self._listeners:
            listener.pause()

    def close(self) -> None:
        """Close every socket and connection."""
        for listener in self._listeners:
            listener.close()
