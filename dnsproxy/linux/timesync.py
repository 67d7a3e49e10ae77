"""Whether a time service has synchronised the wall clock."""

from __future__ import annotations

import ctypes
from pathlib import Path
from typing import Final

TIMESYNCD_FLAG: Final = Path("/run/systemd/timesync/synchronized")  # systemd-timesyncd(8)
PROCESS_STATUS: Final = Path("/proc/self/status")

_TIME_ERROR: Final = 5  # the result of adjtimex(2) for a clock that is not synchronised
_TIMEX_SIZE: Final = 256  # bytes, enough for `struct timex` on every architecture


def is_synchronised() -> bool:
    """Tell whether the clock is known to be right. If that cannot be found out, the answer is False."""
    try:
        if TIMESYNCD_FLAG.exists():
            return True
        # System call filters count adjtimex as setting the clock, and may kill the process that calls it.
        if b"Seccomp:\t2" in PROCESS_STATUS.read_bytes():
            return False
    except OSError:
        return False
    only_read = ctypes.create_string_buffer(_TIMEX_SIZE)  # With `modes` at 0, the call changes nothing.
    clock_state: int = ctypes.CDLL(None).adjtimex(only_read)
    return 0 <= clock_state < _TIME_ERROR
