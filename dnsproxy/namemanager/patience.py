"""The time limit for a call to the kernel, which tells a kernel that hangs from a processor that is slow.

On a slow machine, packing a request can take longer than the kernel may stay silent. The thread that makes
the calls uses CPU time then, but none while it waits for the kernel. So only seconds without any count.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    T = TypeVar("T")

CALL_TIMEOUT: Final = 5.0  # seconds without progress until a call to the kernel counts as failed
_LONGEST_CALL: Final = 120.0  # seconds after which even a busy call is given up
_LOOK: Final = 1.0  # seconds between two looks at the progress


async def unless_stuck(sets: object, call: Awaitable[T]) -> T:
    """Wait for a call to `sets`. Raise TimeoutError if it stops making progress."""
    cpu_seconds = getattr(sets, "cpu_seconds", lambda: 0.0)  # Only the real sets have a thread.
    async with asyncio.timeout(_LONGEST_CALL) as limit:
        watch = _ProgressWatch(cpu_seconds, limit)
        try:
            return await call
        finally:
            watch.timer.cancel()


class _ProgressWatch:
    """Ends a time limit early if the CPU time stands still, until its `timer` is cancelled."""

    def __init__(self, cpu_seconds: Callable[[], float], limit: asyncio.Timeout) -> None:
        self._loop = asyncio.get_running_loop()
        self._cpu_seconds = cpu_seconds
        self._limit = limit
        self.timer = self._loop.call_later(_LOOK, self._look, cpu_seconds(), 0.0)

    def _look(self, cpu_before: float, silence: float) -> None:
        # The looks are counted, and not the time. So a late event loop does not blame the kernel either.
        cpu_now = self._cpu_seconds()
        silence = silence + _LOOK if cpu_now == cpu_before else 0.0
        if silence < CALL_TIMEOUT:
            self.timer = self._loop.call_later(_LOOK, self._look, cpu_now, silence)
        elif not self._limit.expired():
            self._limit.reschedule(self._loop.time())
