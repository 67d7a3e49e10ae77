"""The time that the host spends asleep, which the monotonic clock does not count."""

from __future__ import annotations

import time
from typing import Final

from dnsproxy.linux import libc

SHORTEST: Final = 1.0  # seconds; less may be a pause between the readings of the two clocks


class SleepMeter:
    """Tells for how long the host has slept."""

    def __init__(self) -> None:
        self._counted = _since_boot()

    def take(self) -> float:
        """Return the seconds of sleep that no earlier call has returned."""
        slept = _since_boot() - self._counted
        if slept < SHORTEST:
            return 0.0
        self._counted += slept
        return slept


def _since_boot() -> float:
    return time.clock_gettime(libc.CLOCK_BOOTTIME) - time.monotonic()
