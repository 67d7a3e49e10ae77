"""The connections to an upstream server that is asked over HTTPS. `doh.py` has the protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.errors import NetworkError
from dnsproxy.transport.doh import DohSession
from dnsproxy.transport.upstream import FIRST_REST, UNSENT, UpstreamStream
from dnsproxy.util.tls import NO_HTTP2

if TYPE_CHECKING:
    import asyncio


class HttpsStream(UpstreamStream):
    """A connection for DNS over HTTPS, on which a single query can fail."""

    _session: DohSession  # of the present connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin HTTP/2, and send the queries that wait for the connection."""
        server = self._server
        self._session = DohSession(server.certificate, server.port, server.path)
        super().connection_made(transport)
        if transport.get_extra_info("ssl_object").selected_alpn_protocol() != "h2":
            self._break_off(NO_HTTP2)

    def data_received(self, data: bytes) -> None:
        """Give the complete answers to the exchange, and the failed queries back to it."""
        if self._transport is None or self._transport.is_closing():
            return
        try:
            results = self._session.feed(data)
        except NetworkError as error:
            self._break_off(str(error))
            return
        if results.answers:
            self._server.problem = ""
            self._answers.take(results.answers, self._loop.time())
        for ident, problem in results.failures:
            self._server.problem = problem
            self._answers.lose_one(ident, self._loop.time())
        self._flush()

    def look(self, now: float) -> None:
        """Also cancel the requests that nobody waits for any more."""
        super().look(now)
        if self._transport is not None and not self._transport.is_closing():
            self._session.keep_only({*self.channel.pending, self.channel.probe})
            self._flush()

    def _buffered(self, transport: asyncio.Transport) -> int:
        return transport.get_write_buffer_size() + self._session.queued_octets

    def _write(self, transport: asyncio.Transport, frames: bytes) -> None:
        del transport
        self._frames.feed(frames)
        for query in iter(self._frames.take, None):
            self._session.ask(query)
        self._flush()

    def _flush(self) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self._session.is_finished or transport.get_write_buffer_size() > 2 * UNSENT:
            transport.abort()  # The remaining queries go over a new connection.
        elif output := self._session.take_output():
            transport.write(output)

    def _break_off(self, problem: str) -> None:
        assert self._transport is not None
        self._server.problem = problem
        self._retry_at = self._loop.time() + FIRST_REST
        self._transport.abort()
