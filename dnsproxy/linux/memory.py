"""Return freed memory to the kernel.

The C library keeps freed memory if an object above it is still in use. After a large batch for the state on
disk, that is 100 octets for each row, and they never come back: 7 MB at 20,000 names.
"""

from __future__ import annotations

import ctypes
from typing import Final

_trim: Final = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc's; musl keeps nothing


def trim() -> None:
    """Return freed memory to the kernel. This takes milliseconds; other threads run meanwhile."""
    if _trim is not None:
        _trim(0)
