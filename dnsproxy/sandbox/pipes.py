"""Pipes for splice(2), which moves data between sockets without copying it."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress

from dnsproxy.linux import libc

SIZE = 1 << 20  # octets
_MOST = 4  # they count against the user's limit, fs.pipe-user-pages-soft


class Pipes:
    """Lends pipes. One stays with a connection only while it holds data that the receiver has no room for."""

    def __init__(self) -> None:
        self._idle: list[tuple[int, int]] = []
        self._created = 0

    def take(self) -> tuple[int, int] | None:
        """Return the two ends of an empty pipe, or None if all are in use."""
        if not self._idle and self._created < _MOST:
            self._created += 1
            with suppress(OSError):  # a smaller pipe, or none, is only slower
                self._idle.append(pipe := os.pipe())
                fcntl.fcntl(pipe[0], libc.F_SETPIPE_SZ, SIZE)
        return self._idle.pop() if self._idle else None

    def give_back(self, pipe: tuple[int, int], octets: int) -> None:
        """Take a pipe back, and discard the octets that are still in it."""
        while octets:
            octets -= len(os.read(pipe[0], octets))
        self._idle.append(pipe)
