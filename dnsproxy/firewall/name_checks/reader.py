"""What the readers of TLS and of HTTP have in common.

A reader gets the client's stream in pieces of any size, and never goes back to an earlier piece. It reports
each name before the octet that lets the server act on it may pass. It also gets the first octets of the
server, which tell whether more names can follow, and those that follow each of its further `questions`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from enum import Enum, auto
from typing import TYPE_CHECKING, ClassVar, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

ENDLESS: Final = 2**62  # the opaque octets of a stream in which no further name can come
NO_NAME: Final = "it shows no server name"
NOT_TLS: Final = "it is not a TLS handshake"
NOT_HTTP: Final = "it is not an HTTP request"


class UnreadableError(Exception):
    """The stream shows no name, or a server might read another one in it than we do."""


class Release(Enum):
    """The sides of a connection that need not be read any more."""

    NONE = auto()
    SERVER = auto()
    BOTH = auto()


class Reader(ABC):
    """The client's side of one connection."""

    ANSWER: ClassVar[int]  # how many of the server's first octets can matter

    def __init__(self) -> None:
        self.opaque = 0  # octets that come next and cannot show a name; the caller skips them
        self.names = 0  # how many it has reported
        self.questions = 0  # how often it has begun to wait for a further answer of the server
        self._answer = b""
        self._server_spoke_first = False

    @abstractmethod
    def read(self, data: bytes, start: int) -> tuple[int, tuple[bytes, ...]]:
        """Read one part of the stream. Return where to go on, and the wire names that this part has shown."""

    @property
    @abstractmethod
    def release(self) -> Release:
        """What is left to read, provided that the server has taken all names that were reported."""

    @property
    @abstractmethod
    def buffered(self) -> int:
        """The octets that it keeps."""

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Read a whole piece of a reliable stream, and yield its names."""
        position = 0
        while position < len(data):
            skipped = min(self.opaque, len(data) - position)
            self.opaque -= skipped
            position += skipped
            if position < len(data):
                position, names = self.read(data, position)
                yield from names

    def hear(self, data: bytes) -> None:
        """Take the next octets of the server."""
        if data and not self._answer:
            self._server_spoke_first = not self.names
        self._answer += data[: self.ANSWER - len(self._answer)]
