"""The names in a TLS handshake: that of the hello, and that of a second one after a HelloRetryRequest."""

from __future__ import annotations

from typing import Final

from dnsproxy.firewall.name_checks.reader import NO_NAME, NOT_TLS, Reader, Release, UnreadableError
from dnsproxy.wire import clienthello

HANDSHAKE: Final = 22  # the type of a record, and so the first octet of the stream
_OPAQUE_TYPES: Final = (20, 21, 23)  # change of cipher, alert, and early data
_HEADER: Final = 5
_LARGEST_RECORD: Final = 2**14 + 256
# The random value that makes a ServerHello a HelloRetryRequest (RFC 8446 section 4.1.3), and its place.
_RETRY: Final = bytes.fromhex("cf21ad74e59a6111be1d8c021e65b891c2a211167abb8c5e079e09e2c8a8339c")
_RANDOM_START, _RANDOM_END = 11, 43


class TlsReader(Reader):
    """Reads records until the server has answered a hello, and wants no other one."""

    ANSWER = _RANDOM_END

    def __init__(self) -> None:
        super().__init__()
        self._header = b""  # of the present record
        self._missing = 0  # octets of the present handshake record
        self._message = bytearray()
        self._size = 0  # of the records that the message came in

    def read(self, data: bytes, start: int) -> tuple[int, tuple[bytes, ...]]:
        """Read the header or the content of one record."""
        if not self._missing:
            return self._read_header(data, start), ()
        piece = data[start : start + self._missing]
        self._message += piece
        self._missing -= len(piece)
        return start + len(piece), self._finished_hello()

    def _read_header(self, data: bytes, start: int) -> int:
        piece = data[start : start + _HEADER - len(self._header)]
        header = self._header = self._header + piece
        if header[0] != HANDSHAKE and (self._message or not self.names or header[0] not in _OPAQUE_TYPES):
            raise UnreadableError(NOT_TLS)
        if len(header) == _HEADER:
            self._header, length = b"", int.from_bytes(header[3:])
            if not 0 < length <= _LARGEST_RECORD:
                raise UnreadableError("it has an invalid TLS record")
            if header[0] != HANDSHAKE:
                self.opaque = length
            elif self._size + _HEADER + length > clienthello.LARGEST:
                raise UnreadableError("its TLS hello is too long")
            else:
                self._missing = length
                self._size += _HEADER + length
        return start + len(piece)

    def _finished_hello(self) -> tuple[bytes, ...]:
        message = self._message
        size = 4 + int.from_bytes(message[1:4])
        if len(message) < size:
            return ()
        if len(message) > size or self._missing or self.names == 2:
            raise UnreadableError("it has more handshake messages than the server has asked for")
        name = clienthello.name_in(bytes(message))
        if name is None:
            raise UnreadableError(NO_NAME)
        self._message, self._size = bytearray(), 0
        self.names += 1
        return (name,)

    @property
    def release(self) -> Release:
        """Both sides are released once the server has the last hello that it will read."""
        answer = self._answer
        if not answer or self._server_spoke_first:
            return Release.NONE
        may_ask_again = False
        if answer[0] == HANDSHAKE:
            if len(answer) < _RANDOM_END:
                return Release.NONE
            # If the first record ends inside the random value, we cannot tell, and expect a second hello.
            is_cut = _HEADER + int.from_bytes(answer[3:_HEADER]) < _RANDOM_END
            may_ask_again = is_cut or answer[_RANDOM_START:] == _RETRY
        return Release.NONE if may_ask_again and self.names < 2 else Release.BOTH

    @property
    def buffered(self) -> int:
        """The octets of an unfinished hello."""
        return len(self._message)
