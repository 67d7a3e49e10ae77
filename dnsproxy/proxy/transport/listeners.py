"""All sockets on which queries arrive, over UDP and TCP: served, paused and closed together."""

from __future__ import annotations

from socket import SOCK_DGRAM
from typing import TYPE_CHECKING

from dnsproxy.proxy.transport.intercepted import InterceptedTcp, InterceptedUdp
from dnsproxy.proxy.transport.reported import ReportedQueries
from dnsproxy.proxy.transport.tcp import TcpListener
from dnsproxy.proxy.transport.udp import UdpListener

if TYPE_CHECKING:
    import asyncio
    import socket
    from collections.abc import Iterable

    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.proxy.transport.tcp import Streams
    from dnsproxy.wire.refused import Refused


class Listeners:
    """The listeners of one proxy. `streams` limits their TCP connections together."""

    def __init__(
        self,
        exchange: Exchange,
        loop: asyncio.AbstractEventLoop,
        streams: Streams,
        server_port: int = 0,
        mark: int = 0,
        transparent_port: int = 0,
    ) -> None:
        """`server_port` and `transparent_port` have the queries that keep their server.

        `mark` is that of our own packets.
        """
        self._server_ports = server_port, transparent_port
        self._mark = mark
        self._exchange = exchange
        self._loop = loop
        self._streams = streams
        self._listeners: dict[UdpListener | TcpListener, object] = {}  # each with the name of its socket
        self._reported: dict[object, ReportedQueries] = {}  # by the name of the socket

    async def serve(self, sockets: Iterable[socket.socket]) -> None:
        """Answer queries on bound sockets from here on, and own them."""
        for sock in sockets:
            listener = self._listener(sock)
            if isinstance(listener, TcpListener):
                await listener.start()
            else:
                self._reported[sock.getsockname()] = ReportedQueries(sock)
            self._listeners[listener] = sock.getsockname()

    def take_reported(self, packet: Refused, now: float) -> bool:
        """Answer the query in a report of the firewall. False if it was not meant for a listener."""
        listener = next(
            (listener for listener in self._reported.values() if listener.is_target(packet)), None
        )
        if listener is None or packet.query is None:
            return False
        if action := self._exchange.query(
            packet.query.wire, packet.source, listener, packet, now, stream=False
        ):
            sink, wire, peer = action
            sink.send(wire, peer)
        return True

    def _listener(self, sock: socket.socket) -> UdpListener | TcpListener:
        common = sock, self._exchange, self._loop
        if sock.getsockname()[1] not in self._server_ports:
            return UdpListener(*common) if sock.type == SOCK_DGRAM else TcpListener(*common, self._streams)
        if sock.type == SOCK_DGRAM:
            return InterceptedUdp(*common, self._mark)
        return InterceptedTcp(*common, self._streams, self._mark)

    @property
    def connections(self) -> int:
        """The number of open TCP connections."""
        return self._streams.open

    def pause(self) -> None:
        """Take no more queries and connections; answer the queries that were taken."""
        self._reported.clear()
        for listener in self._listeners:
            listener.pause()

    def close_at(self, name: object) -> None:
        """Close the sockets for which `getsockname` returns this name, and their connections."""
        self._reported.pop(name, None)
        for listener in [listener for listener, its_name in self._listeners.items() if its_name == name]:
            del self._listeners[listener]
            listener.close()

    def close(self) -> None:
        """Close every socket and connection."""
        for listener in self._listeners:
            listener.close()
