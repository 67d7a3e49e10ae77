"""The names of one relayed connection, read by the same code that reads queued packets in the daemon."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.firewall.name_checks import protocols
from dnsproxy.firewall.name_checks.reader import Release, UnreadableError
from dnsproxy.rules.ports import Check

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from dnsproxy.firewall.name_checks.reader import Reader


class NameCheck:
    """Judges the names on a port that has some `checks`. `chosen` is the one for this connection.

    The name is None if the client's data has none, and empty if the client has sent nothing.
    """

    def __init__(self, checks: Collection[Check], admits: Callable[[Check, bytes | None], bool]) -> None:
        self.checks, self._admits = checks, admits
        self.chosen = Check.TLS

    def __call__(self, name: bytes | None) -> bool:
        """Judge and record a name."""
        return self._admits(self.chosen, name)


class Reading:
    """Follows both streams of a connection."""

    def __init__(self, check: NameCheck) -> None:
        self._check = check
        self._reader: Reader | None = None
        self._heard = b""  # the first octet of a server that speaks before its client
        self._name: bytes | None = None  # the last one that was admitted
        self._is_exempt = False
        self.is_refused = False

    @property
    def has_begun(self) -> bool:
        """Whether the client's data may go on. Nothing does before the first name is admitted."""
        return not self.is_refused and (self._name is not None or self._is_exempt)

    @property
    def is_over(self) -> bool:
        """Whether no further name can come."""
        is_released = self._reader is not None and self._reader.release is Release.BOTH
        return self.has_begun and (self._is_exempt or is_released)

    def from_client(self, data: bytes, *, is_last: bool) -> None:
        """Read new data of the client. ConnectionRefusedError if it must not go on."""
        if self._reader is None:
            self._check.chosen, self._reader = protocols.choose(self._check.checks, data[0])
            self._reader.hear(self._heard)
        try:
            for name in () if self.is_refused else self._reader.feed(data):
                self.is_refused = name != self._name and not self._check(name)
                self._name = name
                if self.is_refused:
                    break
            is_unreadable = is_last and self._name is None
        except UnreadableError:
            is_unreadable = True
        if is_unreadable and not self.is_refused:
            self._is_exempt = self._check(None)
            self.is_refused = not self._is_exempt
        if self.is_refused:
            raise ConnectionRefusedError

    def from_server(self, data: memoryview) -> None:
        """Read data of the server."""
        if self._reader is None:
            self._heard = self._heard or bytes(data[:1])
        else:
            self._reader.hear(bytes(data[: self._reader.ANSWER]))

    def client_finished(self) -> None:
        """Record a connection on which the client has sent nothing."""
        if self._reader is None:
            self._check(b"")
