"""The host of every HTTP/1 request on a connection.

h11 parses each head. It is lenient where servers disagree, and a disagreement about the end of a request
would hide the next one from us. So line ends, folded lines and the framing of bodies are checked here.
Bodies are only counted, because the caller need not even have their octets.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Final

import h11

from dnsproxy.firewall.name_checks.reader import ENDLESS, NO_NAME, NOT_HTTP, Reader, Release, UnreadableError
from dnsproxy.wire import names

LARGEST_HEAD: Final = 64 * 1024  # a Kerberos ticket can take 48 KB
MOST_LINES: Final = 200  # of a head; h11 needs some microseconds for each
_MOST_EMPTY_LINES: Final = 8  # before a request; some clients end each body with one (RFC 9112 section 2.2)
_LONGEST_CHUNK_LINE: Final = 1024
_REQUEST_LINE: Final = re.compile(rb"[A-Z][A-Z_-]* [^\0- ]+ HTTP/1\.[01]\r\n")
_CHUNK_LINE: Final = re.compile(rb"([0-9A-Fa-f]{1,15})(;[!#-~]*)?\r\n")
_HOST: Final = re.compile(rb"([\w.-]+)(:\d*)?")
_URL: Final = re.compile(rb"http://([^/?]*)([/?].*)?", re.IGNORECASE)
_NOT_ASCII: Final = re.compile(rb"[\x80-\xff]")
_LABEL_WITH_UMLAUT: Final = re.compile(rb"(?<![^.])[\w-]*[\xc0-\xff][\w\xc0-\xff-]*")
_LINE_END: Final = b"\r\n"
_SWITCHING: Final = b"HTTP/1.1 101"
# A client's first frame (RFC 6455 section 5.2): text, binary, close, ping or pong, and then the bit "masked".
_FRAME_START: Final = re.compile(rb"[\x01\x02\x41\x42\x81\x82\xc1\xc2\x88-\x8a][\x80-\xff]")


class _Expected(Enum):
    HEAD = auto()
    CHUNK_SIZE = auto()
    CHUNK_END = auto()
    BODY_END = auto()


class HttpReader(Reader):
    """Reads requests for as long as the connection lasts, or until it becomes a WebSocket.

    The answer to the first request begins the server's stream. Where a later answer begins, only the client
    can tell, which might point to a body that looks like one. So after a later upgrade, the client also has
    to send the start of a frame. No request begins like that, so a server that still speaks HTTP gives up.
    """

    ANSWER = len(_SWITCHING)

    def __init__(self) -> None:
        super().__init__()
        self._expected = _Expected.HEAD
        self._line = bytearray()  # the unfinished one
        self._head = bytearray()
        self._lines = 0
        self._empty_lines = 0
        self._asks_for_websocket = False
        self._has_frames = False

    def read(self, data: bytes, start: int) -> tuple[int, tuple[bytes, ...]]:
        """Read up to the end of a line."""
        in_head = self._expected is _Expected.HEAD
        if in_head and not self._head:
            if self.questions and self._is_switched:
                return self._read_frame_start(data, start), ()
            if not (self._line or data[start : start + 1].isupper() or data[start] in _LINE_END):
                raise UnreadableError(NOT_HTTP)
        end = data.find(b"\n", start) + 1 or len(data)
        if self.buffered + end - start > (LARGEST_HEAD if in_head else _LONGEST_CHUNK_LINE):
            raise UnreadableError("its HTTP request has too long a head or line")
        self._line += data[start:end]
        if not self._line.endswith(b"\n"):
            return end, ()
        line, self._line = bytes(self._line), bytearray()
        if in_head and not self._head and line in (_LINE_END, b"\n"):
            self._skip_empty_line()
            return end, ()
        if line.find(b"\r") != len(line) - 2 or not line.endswith(_LINE_END):
            raise UnreadableError("its HTTP request has a line that does not end with CRLF")
        if in_head:
            return end, self._read_head_line(line)
        self._read_chunk_line(line)
        return end, ()

    def _skip_empty_line(self) -> None:
        self._empty_lines += 1
        if self._empty_lines > _MOST_EMPTY_LINES:
            raise UnreadableError("its HTTP request follows too many empty lines")

    def _read_frame_start(self, data: bytes, start: int) -> int:
        self._line.append(data[start])
        if len(self._line) >= 2:
            if not _FRAME_START.fullmatch(self._line):
                raise UnreadableError("it sends no WebSocket frame after its upgrade")
            self._has_frames, self.opaque = True, ENDLESS
        return start + 1

    def _read_head_line(self, line: bytes) -> tuple[bytes, ...]:
        # A server answers a request line without a version (HTTP/0.9) at once.
        if not self._head and not _REQUEST_LINE.fullmatch(line):
            raise UnreadableError("it is not an HTTP/1 request")
        if line[0] in b" \t" or self._lines == MOST_LINES:
            raise UnreadableError("its HTTP request has a folded header, or too many headers")
        self._head += line
        self._lines += 1
        if line != _LINE_END:
            return ()
        request = _parse(bytes(self._head))
        self._head, self._lines, self._empty_lines = bytearray(), 0, 0
        headers = dict(request.headers)
        hosts = _hosts(request, headers)
        self._expect_body(request, headers)
        self._expect_answer(request)
        self.names += len(hosts)
        return hosts

    def _expect_answer(self, request: h11.Request) -> None:
        upgrades = [value.lower() for name, value in request.headers if name == b"upgrade"]
        is_upgrade = upgrades == [b"websocket"]
        if not self.names:
            self._asks_for_websocket = is_upgrade
        elif self._answer:  # otherwise the next answer belongs to an earlier request
            self._asks_for_websocket = is_upgrade
            if is_upgrade:
                self.questions += 1
                self._answer = b""

    def _expect_body(self, request: h11.Request, headers: dict[bytes, bytes]) -> None:
        if b"transfer-encoding" not in headers:  # h11 has refused every value but `chunked`
            self.opaque = int(headers.get(b"content-length", 0))
        elif b"content-length" in headers or request.http_version != b"1.1":
            raise UnreadableError("the length of its HTTP request is ambiguous")
        else:
            self._expected = _Expected.CHUNK_SIZE

    def _read_chunk_line(self, line: bytes) -> None:
        if self._expected is _Expected.CHUNK_SIZE and (chunk := _CHUNK_LINE.fullmatch(line)):
            self.opaque = int(chunk[1], 16)
            self._expected = _Expected.CHUNK_END if self.opaque else _Expected.BODY_END
        elif self._expected is _Expected.CHUNK_END and line == _LINE_END:
            self._expected = _Expected.CHUNK_SIZE
        elif self._expected is _Expected.BODY_END and line == _LINE_END:
            self._expected = _Expected.HEAD
        else:
            raise UnreadableError("its HTTP request has an invalid chunk, or trailers")

    @property
    def _is_switched(self) -> bool:
        return self._asks_for_websocket and not self._server_spoke_first and self._answer == _SWITCHING

    @property
    def release(self) -> Release:
        """The server is released with its answer, and the client too if that opens a WebSocket."""
        if self._is_switched:
            return Release.BOTH if self._has_frames or not self.questions else Release.SERVER
        may_switch = self._asks_for_websocket and not self._server_spoke_first
        if not self._answer or (may_switch and _SWITCHING.startswith(self._answer)):
            return Release.NONE
        return Release.SERVER

    @property
    def buffered(self) -> int:
        """The octets of an unfinished head or line."""
        return len(self._head) + len(self._line)


def with_ascii_target(head: bytes) -> bytes:
    """Return the start of a request with percent escapes for the octets above ASCII in its first line.

    h11 refuses such octets, but curl sends an umlaut in a query as it was typed, and servers accept that.
    An escape cannot pass for a part of a host name, which never has a percent sign.
    """
    line, line_end, rest = head.partition(b"\n")
    if line.isascii():
        return head
    return _NOT_ASCII.sub(lambda octet: b"%%%02X" % ord(octet[0]), line) + line_end + rest


def _parse(head: bytes) -> h11.Request:
    connection = h11.Connection(h11.SERVER, LARGEST_HEAD)
    connection.receive_data(with_ascii_target(head))
    try:
        request = connection.next_event()
    except h11.RemoteProtocolError:
        # The message of h11 may quote a header, and with it a secret.
        raise UnreadableError("its HTTP request is invalid, or has not exactly one Host") from None
    assert isinstance(request, h11.Request)
    return request


def _hosts(request: h11.Request, headers: dict[bytes, bytes]) -> tuple[bytes, ...]:
    """Return the names of a request. Servers differ in whether a whole URL or the Host header wins."""
    authorities = [headers.get(b"host", b"")]
    if url := _URL.fullmatch(request.target):
        authorities.append(url[1])
    is_path = request.target.startswith(b"/") or request.target == b"*"
    if request.method == b"CONNECT" or not (url or is_path):
        raise UnreadableError("its HTTP request is meant for a proxy")
    return tuple(dict.fromkeys(map(_name_of, authorities)))


def _to_punycode(label: re.Match[bytes]) -> bytes:
    return b"xn--" + label[0].decode("latin-1").lower().encode("punycode")


def _name_of(authority: bytes) -> bytes:
    # Python's urllib sends an umlaut in the name as Latin-1. Such a label can only mean an `xn--` label.
    authority = _LABEL_WITH_UMLAUT.sub(_to_punycode, authority)
    try:
        if host := _HOST.fullmatch(authority):
            return names.from_text(host[1].decode())
    except ValueError:
        pass
    raise UnreadableError(NO_NAME)
