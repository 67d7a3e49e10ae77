"""A TCP relay on loopback that delays, loses and ends connections when a test tells it to."""

import asyncio
import socket
import struct
from contextlib import suppress

from hyperframe.frame import DataFrame, GoAwayFrame, HeadersFrame, RstStreamFrame

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class FaultyLine:
    """Relays to a port. With TLS settings for both sides, its faults happen inside the encryption."""

    def __init__(self):
        self.connections = []  # all that there ever were
        self.faults = []  # Each one gets the next octets of a client, and returns what the server gets.
        self.is_open = asyncio.Event()  # While it is cleared, the octets of clients are delayed.
        self.is_open.set()
        self.held = 0
        self._tasks = []
        self._handshakes = []  # For each one with the server, an event says that it is over.

    async def start(self, target, as_server=None, as_client=None):
        self._target, self._as_client = target, as_client
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=as_server)
        return self._listener.sockets[0].getsockname()[1]

    async def close(self):
        self._listener.close()
        # A TLS connection that is cancelled just as its handshake ends would outlive the test.
        for is_over in self._handshakes:
            await is_over.wait()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks)

    def forget_all(self):
        """Lose all connections without a word, as a NAT does."""
        for client in self.connections:
            forget(client, b"")

    async def _serve(self, reader, client):
        self._tasks.append(asyncio.current_task())
        self.connections.append(client)
        client.is_forgotten = False
        writers = [client]
        with suppress(OSError, asyncio.CancelledError):
            answers, server = await self._connect()
            writers.append(server)
            await asyncio.gather(self._to_server(reader, client, server), self._to_client(answers, client))
        for writer in writers:
            with suppress(AttributeError):  # Python 3.11.2 raises it for a closed TLS connection.
                writer.transport.abort()

    async def _connect(self):
        if not self._listener.is_serving():  # The client was accepted just before `close`.
            raise ConnectionAbortedError
        is_over = asyncio.Event()
        self._handshakes.append(is_over)
        try:
            return await asyncio.open_connection("127.0.0.1", self._target, ssl=self._as_client)
        finally:
            is_over.set()

    async def _to_server(self, reader, client, server):
        while data := await reader.read(65_536):
            self.held += not self.is_open.is_set()
            await self.is_open.wait()
            if not client.is_forgotten:
                # Acknowledgements of HTTP/2 are shorter than a query, and shall not use up a fault.
                is_hit = self.faults and len(data) > 31
                server.write(self.faults.pop(0)(client, data) if is_hit else data)
        server.close()

    async def _to_client(self, answers, client):
        with suppress(OSError):
            while data := await answers.read(65_536):
                if not (client.is_forgotten or client.is_closing()):
                    client.write(data)
        if not client.is_forgotten:
            client.close()


def forget(client, _):
    client.is_forgotten = True
    return b""


def close(client, data):
    client.close()
    return forget(client, data)


def reset(client, data):
    client.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.transport.abort()
    return forget(client, data)


def half_close(client, data):
    client.write_eof()
    return forget(client, data)


def cut_off(client, data):
    client.write(b"\x00\x40half of an answer")
    return close(client, data)


def go_away(client, data):
    client.write(GoAwayFrame(last_stream_id=0).serialize())
    return forget(client, data)


def responding(respond):
    """Return a fault that answers requests of HTTP/2 with the frames of `respond(stream, query)`."""

    def fault(client, data):
        passed = PREFACE if data.startswith(PREFACE) else b""
        data = data.removeprefix(PREFACE)
        while data:
            size = 9 + int.from_bytes(data[:3])
            frame, data = data[:size], data[size:]
            if frame[3] == DataFrame.type:
                stream = int.from_bytes(frame[5:9])
                client.write(b"".join(each.serialize() for each in respond(stream, frame[9:])))
                frame = RstStreamFrame(stream, error_code=8).serialize()
            passed += frame
        return passed

    fault.__name__ = respond.__name__
    return fault


def headers(stream, fields):
    """Return a frame with literal fields, which leave the compression table of the real server alone."""
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items())
    return HeadersFrame(stream, block.encode(), flags=["END_HEADERS"])


@responding
def bad_gateway(stream, _):
    return [headers(stream, {":status": "502"}), DataFrame(stream, flags=["END_STREAM"])]


@responding
def cancel_request(stream, _):
    return [RstStreamFrame(stream, error_code=2)]
