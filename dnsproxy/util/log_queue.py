"""A queue in front of standard error, so that a reader who stands still does not stop a daemon.

The reader may be a terminal after Ctrl-S, or a log driver that is waiting for one of our own DNS answers.
"""

from __future__ import annotations

import io
import os
import select
import threading
from collections import deque
from typing import Final

import structlog

CAPACITY: Final = 1 << 20  # octets, which is some 5,000 lines
LAST_LINES: Final = 1.0  # seconds that the end of the program waits for the reader

log = structlog.get_logger("dnsproxy")


class LogQueue(io.FileIO):
    """A descriptor that a thread writes to. It stays blocking, because other programs share that mode."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._waiting: deque[bytes] = deque()
        self._octets = self._dropped_lines = 0
        self._is_finishing = False
        self._changed = threading.Condition()
        self._writer = threading.Thread(target=self._keep_writing, name="log", daemon=True)
        self._writer.start()

    def write(self, lines: bytes) -> int:  # type: ignore[override]
        """Queue whole lines. A full queue drops its oldest ones, since the last may tell why we ended."""
        with self._changed:
            # The writer's own report of dropped lines must not drop further ones.
            while self._octets > CAPACITY and threading.current_thread() is not self._writer:
                oldest = self._waiting.popleft()
                self._octets -= len(oldest)
                self._dropped_lines += oldest.count(b"\n")
            self._waiting.append(lines)
            self._octets += len(lines)
            self._changed.notify()
        return len(lines)

    def close(self) -> None:
        """Stay open, because standard output and standard error can share one queue."""

    def finish(self) -> None:
        """Wait until the last lines are written, but not for long."""
        with self._changed:
            self._is_finishing = True
            self._changed.notify()
        self._writer.join(LAST_LINES)

    def _keep_writing(self) -> None:
        while not self._is_finishing or self._waiting or self._dropped_lines:
            if reported := self._dropped_lines:
                log.error("log lines were dropped, because standard error was not read", lines=reported)
            with self._changed:
                self._changed.wait_for(lambda: self._waiting or self._is_finishing)
                self._dropped_lines -= reported
                batch, self._waiting, self._octets = self._waiting, deque(), 0
            self._write_all(b"".join(batch))

    def _write_all(self, lines: bytes) -> None:
        while lines:
            try:
                lines = lines[os.write(self.fileno(), lines) :]
            except BlockingIOError:  # Another program has made the descriptor non-blocking.
                writable = select.poll()
                writable.register(self, select.POLLOUT)
                writable.poll()
            except OSError:  # The reader has gone or the disk is full, and there is nowhere to say so.
                return
