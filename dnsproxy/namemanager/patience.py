"""The time limit for a call to the kernel, which tells a kernel that hangs from a processor that is slow.

On a slow machine, packing a request can take longer than the kernel may stay silent. The thread that makes
the calls uses CPU time then, but none while it waits for the kernel. So only seconds without any count.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Awaitable

    T = TypeVar("T")

CALL_TIMEOUT: Final = 5.0  # seconds without progress until a call to the kernel counts as failed
_LONGEST_CALL: Final = 120.0  # seconds after which even a busy call is given up
_LOOK: Final = 1.0  # seconds between two looks at the progress


async def unless_stuck(sets: object, call: Awaitable[T]) -> T:
    """Wait for a call to `sets`. Raise TimeoutError if it stops making progress."""
    loop = asyncio.get_running_loop()
    cpu_seconds = getattr(sets, "cpu_seconds", lambda: 0.0)  # Only the real sets have a thread.
    timer: asyncio.TimerHandle

    # The looks are counted, and not the time. So a late event loop does not blame the kernel either.
    def look(cpu_before: float, silence: float) -> None:
        nonlocal timer
        cpu_now = cpu_seconds()
        silence = silence + _LOOK if cpu_now == cpu_before else 0.0
        if silence < CALL_TIMEOUT:
            timer = loop.call_later(_LOOK, look, cpu_now, silence)
        elif not limit.expired():
            limit.reschedule(loop.time())

    async with asyncio.timeout(_LONGEST_CALL) as limit:
        timer = loop.call_later(_LOOK, look, cpu_seconds(), 0.0)
        try:
            return await call
        finally:
            timer.cancel()
