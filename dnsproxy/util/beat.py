"""The common beat of the daemon's chores.

An idle daemon has about fifteen chores, such as a look at the files or at the end of a grant. Each takes less
time than waking the process does. So a chore does not sleep for its period, but until the next multiple of it
on the monotonic clock. One that was done at 10.3 seconds and another at 10.8 both run again at 11, and one
with a period of five seconds joins them at 15. Periods are therefore whole seconds.

A pause may be much shorter than its period. Work that has to rest for some time sleeps as usual.
"""

from __future__ import annotations

import asyncio
from typing import Final

EARLY: Final = 0.01  # seconds by which a timer may fire before its beat, since uvloop rounds its clock


def next_beat(now: float, period: float) -> float:
    """Return the next multiple of a period."""
    return ((now + EARLY) // period + 1) * period


def until_beat(period: float) -> float:
    """Return the seconds until the next multiple of a period."""
    now = asyncio.get_running_loop().time()
    return next_beat(now, period) - now


async def beat(period: float) -> None:
    """Sleep until the next multiple of a period."""
    await asyncio.sleep(until_beat(period))
