"""Notices that files have changed, by comparing their signatures from time to time (docs/design/files.md)."""

from __future__ import annotations

import asyncio
from time import thread_time
from typing import TYPE_CHECKING, Final

from dnsproxy.util import files
from dnsproxy.util.beat import until_beat

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable
    from pathlib import Path

    from dnsproxy.errors import Problem

# A change counts when two looks agree, because an editor or a copy may pause in the middle of a file.
# Together, these two keep the promise that an edit applies within two seconds.
INTERVAL: Final = 1.0  # seconds between two looks while nothing changes
SETTLE: Final = 0.8  # seconds between two looks that have to agree
BRIEF: Final = 0.05  # takes the place of one of them where somebody waits for the change
# Looks at many files become rarer. A pause lasts this many times as long as a look, at least.
QUIET_PAUSE, SETTLING_PAUSE = 100, 10
RETRY_SECONDS: Final = 10.0  # before files are read again after an error such as EIO


class FileWatcher:
    """Follows files and whole folders, through all links."""

    def __init__(
        self,
        paths: Callable[[], Iterable[Path]],
        *,
        are_edited: bool = True,
        is_awaited: Callable[[], bool] = lambda: False,
    ) -> None:
        """Take a function for the `paths`, since a reload may name other files.

        Unless files `are_edited` by people, a program writes them in one go, and they settle at once.
        While a change `is_awaited`, the looks are frequent.
        """
        self._paths = paths
        self._settle = SETTLE if are_edited else BRIEF
        self._is_awaited = is_awaited
        self._last_read: files.Signature | None = None
        self._read_since_last_look: files.Signature | None = None
        self._retry: asyncio.TimerHandle | None = None

    async def changes(self, since: files.Signature) -> AsyncIterator[files.Signature]:
        """Yield the new signature after each change.

        `since` is the signature from *before* the files were read, so that no change in between is lost.
        """
        known = self._last_read = since
        cost = 0.0
        while True:
            pause = BRIEF if self._is_awaited() else until_beat(INTERVAL)
            await asyncio.sleep(max(pause, QUIET_PAUSE * cost))
            if self._read_since_last_look not in (None, known):
                # The caller may have read a file that came and went between two looks, so any state is news.
                known = ()
            self._read_since_last_look = None
            seen, cost = await self._look()
            while seen != known:
                await asyncio.sleep(max(self._settle, SETTLING_PAUSE * cost))
                before = seen
                seen, cost = await self._look()
                if seen == before:
                    known = seen
                    yield known

    async def note_reading(self) -> None:
        """Take note that the files are about to be read. They may differ from what the last look saw."""
        seen, _ = await self._look()
        self._last_read = self._read_since_last_look = seen

    async def has_unread_changes(self) -> bool:
        """Tell whether the files have changed since they were last read."""
        seen, _ = await self._look()
        return seen != self._last_read

    def retry_if_transient(self, problems: Iterable[Problem]) -> None:
        """Report a change after a pause, if a reading has met an error whose end no look would show."""
        if self._retry is None and any(problem.is_transient for problem in problems):
            self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._forget_reading)

    def _forget_reading(self) -> None:
        self._retry = None
        self._read_since_last_look = ()  # Any state of the files differs from the empty signature.

    async def _look(self) -> tuple[files.Signature, float]:
        return await asyncio.to_thread(_timed_signature, tuple(self._paths()))


def _timed_signature(paths: Iterable[Path]) -> tuple[files.Signature, float]:
    """Return a signature, and the seconds of CPU that it took."""
    started = thread_time()
    return files.signature(paths), thread_time() - started
