"""Messages that are no ordinary queries, such as UPDATE and AXFR, on their way to a server that a rule opens.

They are passed on unchanged, and so is everything that comes back. Nothing is learned from them.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.transport.mmsg import LARGEST_DATAGRAM
from dnsproxy.proxy.transport.tcp import framed
from dnsproxy.proxy.transport.upstream import UNSENT, open_socket
from dnsproxy.proxy.upstream.servers import Server
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

PER_ENDPOINT: Final = 16  # datagrams that wait for their reply, each with a socket
TIMEOUT: Final = 5.0  # seconds for the reply to a datagram, and for a TCP handshake


class DatagramRelay:
    """Relays datagrams. One that fails, or is one too many, is dropped: its client repeats it."""

    def __init__(self, mark: int) -> None:
        self._mark = mark
        self._tasks: dict[asyncio.Task[None], str] = {}  # with the key of the endpoint

    def send(self, wire: bytes, server: bytes, endpoint: str, reply: Callable[[bytes], None]) -> None:
        """Send a message of an endpoint to a server, and call `reply` with the response."""
        if list(self._tasks.values()).count(endpoint) < PER_ENDPOINT:
            task = asyncio.get_running_loop().create_task(self._exchange(wire, server, reply))
            self._tasks[task] = endpoint
            task.add_done_callback(self._tasks.pop)

    def close(self) -> None:
        """Wait for no more responses."""
        for task in self._tasks:
            task.cancel()

    async def _exchange(self, wire: bytes, server: bytes, reply: Callable[[bytes], None]) -> None:
        with suppress(OSError):
            sock, address = open_socket(Server(to_text(server)), socket.SOCK_DGRAM, self._mark)
            with sock:
                sock.connect(address)
                sock.send(wire)
                async with asyncio.timeout(TIMEOUT):
                    reply(await asyncio.get_running_loop().sock_recv(sock, LARGEST_DATAGRAM))


class StreamRelay:
    """One connection to a server, for one connection of a client. `task` ends when the server is done."""

    def __init__(self, server: bytes, mark: int, reply: Callable[[bytes], Awaitable[None]]) -> None:
        """`reply` takes each message of the server, and returns when the client has room for the next."""
        self._unsent = bytearray()  # until the connection is made
        self._ended = False
        self._writer: asyncio.StreamWriter | None = None
        self.task = asyncio.get_running_loop().create_task(self._run(Server(to_text(server)), mark, reply))

    def send(self, wire: bytes) -> None:
        """Pass a message on. The relay ends if the server does not keep up."""
        self._unsent += framed(wire)
        self._flush()

    def end(self) -> None:
        """Tell the server that no more messages come."""
        self._ended = True
        self._flush()

    def _flush(self) -> None:
        writer = self._writer
        if len(self._unsent) + (writer.transport.get_write_buffer_size() if writer else 0) > UNSENT:
            self.task.cancel()
        elif writer is not None and not writer.is_closing():
            if self._unsent:
                writer.write(bytes(self._unsent))
                self._unsent.clear()
            if self._ended:
                writer.write_eof()

    async def _run(self, server: Server, mark: int, reply: Callable[[bytes], Awaitable[None]]) -> None:
        with suppress(OSError, EOFError):
            sock, address = open_socket(server, socket.SOCK_STREAM, mark)
            try:
                async with asyncio.timeout(TIMEOUT):
                    await asyncio.get_running_loop().sock_connect(sock, address)
                reader, self._writer = await asyncio.open_connection(sock=sock)
                self._flush()
                while True:
                    await reply(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))
            finally:
                if self._writer is None:
                    sock.close()
                else:
                    self._writer.transport.abort()
