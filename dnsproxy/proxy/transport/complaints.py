"""The log of faults that any packet can cause: few lines, however many packets."""

from __future__ import annotations

import logging

INTERVAL = 60.0  # seconds between two lines about the same kind of trouble

log = logging.getLogger(__name__)


class Complaints:
    """The log of one listener or server: each kind of fault at once, then at most once a minute.

    Kinds are exception types and the like. They never come from a packet, so they are few.
    """

    def __init__(self, where: str) -> None:
        self._where = where
        self._next: dict[str, float] = {}
        self._silent: dict[str, int] = {}

    def note(self, kind: str, now: float, error: BaseException | None = None) -> None:
        """Log a fault with its traceback, or only count it if its kind was logged within the last minute."""
        if now < self._next.get(kind, now):
            self._silent[kind] = self._silent.get(kind, 0) + 1
            return
        self._next[kind] = now + INTERVAL
        silent = self._silent.pop(kind, 0)
        more = f" ({silent} similar messages suppressed)" if silent else ""
        log.error("%s: %s%s; continuing", self._where, kind, more, exc_info=error)
