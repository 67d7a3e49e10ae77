"""The client's side of one connection for DNS over HTTPS (RFC 8484), without any I/O.

Each query is a POST request, which no HTTP cache stores, on a stream of HTTP/2. The path can hold the token
of an account. So no reason quotes the path, nor any text of the server, which might repeat it.
"""

from __future__ import annotations

import logging
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error
from h2.settings import SettingCodes, Settings

from dnsproxy.errors import NetworkError
from dnsproxy.proxy.transport.tcp import HEADER
from dnsproxy.proxy.upstream.servers import HTTP_CAPACITY
from dnsproxy.wire.addresses import with_port
from dnsproxy.wire.message import MAX_MESSAGE, MAX_TTL, older_by

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping

MEDIA_TYPE: Final = b"application/dns-message"
STREAMS: Final = 256  # open at once, unless the server allows fewer
# In seconds. A longer pause would leave clients without DNS after the server has recovered.
LONGEST_PAUSE: Final = 5
_BROKEN: Final = "it does not follow the protocol HTTP/2"
_FRAME_HEADER, _GOAWAY = 9, 7  # RFC 9113 sections 4.1 and 6.8

logging.getLogger("hpack").setLevel(logging.INFO)  # At the level DEBUG it logs all headers.


class _Connection(H2Connection):
    MAX_CLOSED_STREAMS = 1_024  # The usual number takes 7 MB on a busy connection.


@dataclass(slots=True)
class _Request:
    query: bytes
    sent: int = 0  # octets of the query
    was_refused: bool = False
    age: int = 0  # seconds that the response has spent in HTTP caches
    body: bytearray = field(default_factory=bytearray)


@dataclass(slots=True)
class Results:
    """Answers, and the IDs of the queries that will get none, each with the reason."""

    answers: list[bytes] = field(default_factory=list)
    failures: list[tuple[bytes, str]] = field(default_factory=list)
    pause: int | None = None  # If the server wants fewer requests: the seconds for which it wants none.


class DohSession:
    """Turns queries into requests, and responses into answers. After a NetworkError it cannot be used."""

    def __init__(self, host: str, port: int, path: str) -> None:
        self.queued_octets = 0
        self._headers = [
            (b":method", b"POST"),
            (b":scheme", b"https"),
            (b":authority", with_port(host, port).removesuffix(":443").encode()),
            (b":path", path.encode()),
            (b"accept", MEDIA_TYPE),
            (b"content-type", MEDIA_TYPE),
        ]
        self._queue: deque[_Request] = deque()  # These wait for a free stream.
        self._open: dict[int, _Request] = {}
        self._sending: dict[int, _Request] = {}  # the open ones that flow control holds up
        self._stream_limit = HTTP_CAPACITY  # until the server has told its own
        self._is_closing = False
        self._input = bytearray()
        self._http = _Connection(
            H2Configuration(validate_outbound_headers=False, normalize_outbound_headers=False)
        )
        self._http.local_settings = Settings(initial_values={SettingCodes.ENABLE_PUSH: 0})
        self._http.initiate_connection()

    @property
    def is_finished(self) -> bool:
        """Whether no more answers will come. The remaining queries need another connection."""
        return self._is_closing and not self._open

    @property
    def capacity(self) -> int:
        """How many requests can be open at once, or 0 if the server accepts no further one."""
        return 0 if self._is_closing else self._stream_limit

    @property
    def has_requests(self) -> bool:
        """Whether a request is open or queued."""
        return bool(self._open or self._queue)

    def ask(self, query: bytes) -> None:
        """Queue a query for `take_output`."""
        self._enqueue(_Request(query))

    def keep_only(self, idents: Container[bytes]) -> None:
        """Cancel the queries with other IDs, so that unanswered ones do not use up the streams."""
        self._queue = deque(request for request in self._queue if request.query[:2] in idents)
        self.queued_octets = sum(len(request.query) for request in self._queue)
        for stream, request in list(self._open.items()):
            if request.query[:2] not in idents:
                self._end_stream(stream)

    def take_output(self) -> bytes:
        """Return the octets to send now."""
        while self._queue and len(self._open) < self._stream_limit and not self._is_closing:
            self._open_stream(self._queue.popleft())
        for stream, request in list(self._sending.items()):
            self._send_body(stream, request)
        return self._http.data_to_send()

    def feed(self, data: bytes) -> Results:
        """Read the next octets from the server."""
        self._input += data
        results = Results()
        for frame in self._take_frames():
            # After GOAWAY a server still answers the requests that it has accepted, but h2 would refuse that.
            if frame[3] == _GOAWAY:
                self._close_after(int.from_bytes(frame[_FRAME_HEADER : _FRAME_HEADER + 4]))
                continue
            try:
                for event in self._http.receive_data(frame):
                    self._handle(event, results)
            except H2Error:
                raise NetworkError(_BROKEN) from None
        return results

    # -- requests

    def _enqueue(self, request: _Request) -> None:
        self._queue.append(request)
        self.queued_octets += len(request.query)

    def _open_stream(self, request: _Request) -> None:
        self.queued_octets -= len(request.query)
        stream = self._http.get_next_available_stream_id()
        self._http.send_headers(stream, [*self._headers, (b"content-length", b"%d" % len(request.query))])
        self._open[stream] = self._sending[stream] = request
        if stream == self._http.HIGHEST_ALLOWED_STREAM_ID:
            self._is_closing = True

    def _send_body(self, stream: int, request: _Request) -> None:
        while request.sent < len(request.query):
            room = min(self._http.local_flow_control_window(stream), self._http.max_outbound_frame_size)
            if room <= 0:
                return
            piece = request.query[request.sent : request.sent + room]
            request.sent += len(piece)
            self._http.send_data(stream, piece, end_stream=request.sent == len(request.query))
        del self._sending[stream]

    def _end_stream(self, stream: int) -> None:
        del self._open[stream]
        self._sending.pop(stream, None)
        if not self._http.streams[stream].closed:
            self._http.reset_stream(stream, ErrorCodes.CANCEL)

    # -- responses

    def _take_frames(self) -> Iterator[bytes]:
        while len(self._input) >= _FRAME_HEADER:
            length = int.from_bytes(self._input[:3])
            if length > self._http.max_inbound_frame_size:
                raise NetworkError(_BROKEN)
            if len(self._input) < _FRAME_HEADER + length:
                return
            frame = bytes(self._input[: _FRAME_HEADER + length])
            del self._input[: len(frame)]
            yield frame

    def _close_after(self, last_accepted: int) -> None:
        self._is_closing = True
        for stream in list(self._open):
            if stream > last_accepted:
                del self._open[stream]
                self._sending.pop(stream, None)

    def _handle(self, event: events.Event, results: Results) -> None:
        if isinstance(event, events.RemoteSettingsChanged):
            self._stream_limit = min(STREAMS, self._http.remote_settings.max_concurrent_streams)
        elif isinstance(event, events.DataReceived):
            self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        stream = getattr(event, "stream_id", 0)
        request = self._open.get(stream)
        if request is None:
            return
        is_refusal = isinstance(event, events.StreamReset) and event.error_code == ErrorCodes.REFUSED_STREAM
        if is_refusal and not request.was_refused:  # The server's limit is lower than we knew.
            self._enqueue(_Request(request.query, was_refused=True))
        elif problem := _read(event, request):
            results.failures.append((request.query[:2], problem))
            if isinstance(event, events.ResponseReceived) and (pause := _pause_in(event)) is not None:
                results.pause = pause
        elif isinstance(event, events.StreamEnded):
            answer = request.query[:2] + request.body[2:]  # The stream tells whose it is.
            results.answers.append(older_by(answer, request.age))
        else:
            return
        self._end_stream(stream)


def _read(event: events.Event, request: _Request) -> str:
    """Add an event to the response of a request. Return why that will be no answer, or ""."""
    if isinstance(event, events.ResponseReceived):
        headers = dict(event.headers)
        request.age = _age_in(headers)
        return _problem_in(headers)
    if isinstance(event, events.DataReceived):
        request.body += event.data
        if len(request.body) > MAX_MESSAGE:
            return f"its response is larger than a DNS message can be ({MAX_MESSAGE:,} bytes)"
    elif isinstance(event, events.StreamReset):
        return "it has cancelled the request"
    elif isinstance(event, events.StreamEnded) and not _is_answer(request.body):
        return "its response is not a DNS message"
    return ""


def _age_in(headers: Mapping[bytes, bytes]) -> int:
    """Return the seconds of the header Age, which count against the TTLs (RFC 8484 section 5.1)."""
    digits = headers.get(b"age", b"").partition(b",")[0].strip()
    if not digits.isdigit():
        return 0
    return int(digits) if len(digits) <= 10 else MAX_TTL


def _pause_in(failure: events.ResponseReceived) -> int | None:
    """Return the seconds for which to send nothing, or None unless the server wants fewer requests."""
    headers = dict(failure.headers)
    retry_after = headers.get(b"retry-after", b"").strip()
    if not retry_after:
        return 0 if headers.get(b":status") == b"429" else None
    if retry_after.isdigit() and len(retry_after) <= 10:
        return min(int(retry_after), LONGEST_PAUSE)
    return LONGEST_PAUSE  # It is a date, and our clock may differ from the server's.


def _is_answer(body: bytearray) -> bool:
    return len(body) >= HEADER and bool(body[2] & 0x80)


def _problem_in(headers: Mapping[bytes, bytes]) -> str:
    digits = headers.get(b":status", b"")
    if len(digits) != 3 or not digits.isdigit():
        return _BROKEN
    if not digits.startswith(b"2"):
        status = digits.decode()
        with suppress(ValueError):
            status += f" {HTTPStatus(int(digits)).phrase}"
        return f"it responds with the HTTP status {status}"
    media_type = headers.get(b"content-type", b"").partition(b";")[0].strip().lower()
    if media_type == b"text/html":
        return "it responds with a web page instead of a DNS message"
    if media_type != MEDIA_TYPE:
        return f"its response does not have the type {MEDIA_TYPE.decode()}"
    return ""
