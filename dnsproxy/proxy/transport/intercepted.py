"""The listeners for queries that keep their server. The firewall redirects these to a port of their own.

Conntrack knows the server of each query, and makes the reply leave from that address. Asking it costs as much
as a cached query. So it is not asked about a client that has only one named server, as pods have.

With `firewall.transparent`, a socket sees the server's address itself. Behind DNAT that is the address after
it, so conntrack is still asked about a server that the client is not known to keep.
"""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from typing import TYPE_CHECKING

from dnsproxy.linux.nat import DatagramDestinations, stream_destination
from dnsproxy.proxy.transport.mmsg import flow_of
from dnsproxy.proxy.transport.relay import DatagramRelay, StreamRelay
from dnsproxy.proxy.transport.sockets import is_transparent
from dnsproxy.proxy.transport.tcp import ClientConnection, Frames, TcpListener
from dnsproxy.proxy.transport.udp import UdpListener
from dnsproxy.wire.addresses import DNS_PORT, from_text
from dnsproxy.wire.message import is_ordinary

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.proxy.queries import Client
    from dnsproxy.proxy.transport.tcp import Streams


def _is_relayed(exchange: Exchange, client: Client, wire: bytes, now: float) -> bool:
    """Tell whether a message goes to its server unread."""
    if not client.may_send_anything or is_ordinary(wire):
        return False
    return client.opened or exchange.audit.lets_pass(client, wire, now)


class InterceptedUdp(UdpListener):
    """A wildcard socket of one family. `mark` is the firewall mark of relayed messages."""

    def __init__(
        self, sock: socket.socket, exchange: Exchange, loop: asyncio.AbstractEventLoop, mark: int
    ) -> None:
        self._transparent = is_transparent(sock)
        self._destinations = DatagramDestinations(DNS_PORT if self._transparent else sock.getsockname()[1])
        self._relay = DatagramRelay(mark)
        super().__init__(sock, exchange, loop)

    def close(self) -> None:
        """Close the socket, and those of relayed messages."""
        super().close()
        self._relay.close()
        self._destinations.close()

    def _client_keys(self, sources: Sequence[bytes], peers: Sequence[bytes]) -> Sequence[bytes]:
        """Return the keys of some senders: the address of each, and then its server's."""
        only_server = self._exchange.clients.only_server
        return [
            only_server.get(source) or self._look_up(source, peer)
            for source, peer in zip(sources, peers, strict=True)
        ]

    def _source_of(self, key: bytes) -> bytes:
        return key[: 16 if self._wide else 4]

    def _look_up(self, source: bytes, peer: bytes) -> bytes:
        """Return the key of a client; b"" if conntrack has lost its flow, so that no reply would reach it."""
        client_port, target = flow_of(peer)
        if self._transparent:
            key = source + target
            client = self._exchange.clients.known[False].get(key)
            if client is not None and client.server:
                return key
        server = self._destinations.find(source, client_port, target)
        return server and source + server

    def _ask(self, wire: bytes, key: bytes, peer: bytes, now: float) -> None:
        if not key:
            return
        source = self._source_of(key)
        server = key[len(source) :]
        client = self._exchange.clients.find(source, stream=False, server=server)
        if client.view is not None and _is_relayed(self._exchange, client, wire, now):
            self._relay.send(wire, server, client.view.endpoint.key, partial(self.send, peer=peer))
        elif action := self._exchange.query(wire, source, self, peer, now, stream=False, server=server):
            sink, reply, to = action
            sink.send(reply, to)


class InterceptedTcp(TcpListener):
    """A socket for redirected connections. `mark` is the firewall mark of relayed messages."""

    def __init__(
        self,
        sock: socket.socket,
        exchange: Exchange,
        loop: asyncio.AbstractEventLoop,
        streams: Streams,
        mark: int,
    ) -> None:
        super().__init__(sock, exchange, loop, streams)
        self._mark = mark
        # The socket option fails for a transparent connection, whose port is not that in conntrack.
        self._destinations = None
        if is_transparent(sock):
            self._destinations = DatagramDestinations(DNS_PORT, socket.IPPROTO_TCP)

    def close(self) -> None:
        """Close the socket for conntrack, too."""
        super().close()
        if self._destinations is not None:
            self._destinations.close()

    def _connection(self, sock: socket.socket, source: bytes) -> ClientConnection:
        return InterceptedConnection(self, source, self._server_of(sock, source), self._mark)

    def _server_of(self, sock: socket.socket, source: bytes) -> bytes:
        if self._destinations is None:
            return stream_destination(sock)
        try:
            client_port, local = sock.getpeername()[1], sock.getsockname()[0]
        except OSError:  # The client has reset the connection already.
            return b""
        return self._destinations.find(source, client_port.to_bytes(2), from_text(local))


class InterceptedConnection(ClientConnection):
    """A client's connection to `server`. Its relay, if it needs one, counts as one query in flight."""

    def __init__(self, listener: TcpListener, source: bytes, server: bytes, mark: int) -> None:
        super().__init__(listener, source)
        self._key = source + server
        self._query = partial(listener.exchange.query, server=server)
        self._client = partial(listener.exchange.clients.find, source, stream=True, server=server)
        self._open_relay = partial(StreamRelay, server, mark)
        self._relay: StreamRelay | None = None
        self._has_room = asyncio.Event()
        self._is_relayed = partial(_is_relayed, listener.exchange)
        if self._client().may_send_anything:
            self._frames = Frames()  # an UPDATE may be larger than any query

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the relay, too."""
        super().connection_lost(exc)
        if self._relay is not None:
            self._relay.task.cancel()

    def resume_writing(self) -> None:
        """Let the relay go on, too."""
        self._has_room.set()
        super().resume_writing()

    def _ask(self, wire: bytes) -> None:
        if not self._is_relayed(self._client(), wire, self._loop.time()):
            super()._ask(wire)
            return
        if self._relay is None:
            self._in_flight += 1
            self._relay = self._open_relay(self._pass_on)
            self._relay.task.add_done_callback(self._relay_ended)
        self.active = self._loop.time()
        self._relay.send(wire)

    def _steer(self) -> None:
        super()._steer()
        if self._relay is not None and self._ended and not (self._full or self._choked or self._tired):
            self._relay.end()  # the last message was taken

    async def _pass_on(self, wire: bytes) -> None:
        self._in_flight += 1  # `send` takes each message for the end of a query
        self.send(wire, None)
        if self._choked:
            self._has_room.clear()
            await self._has_room.wait()

    def _relay_ended(self, _: asyncio.Task[None]) -> None:
        self._relay = None
        self._in_flight -= 1
        self.pause()
