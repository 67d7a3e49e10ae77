"""Return freed memory to the kernel.

The C library keeps freed memory if an object above it is still in use. After a large batch for the state on
disk, that is 100 octets for each row, and they never come back: 7 MB at 20,000 names.
"""

from __future__ import annotations

import ctypes
from typing import Final

_libc: Final = ctypes.CDLL(None)
_trim: Final = getattr(_libc, "malloc_trim", None)  # glibc's; musl keeps nothing
_M_TRIM_THRESHOLD: Final = -1  # from malloc.h
_M_MMAP_THRESHOLD: Final = -3
_LARGE_BLOCK: Final = 1 << 20  # octets; the buffers of sockets are smaller


def return_large_blocks() -> None:
    """Have each large block go back to the kernel as soon as it is freed.

    By default, glibc raises both thresholds to fit the largest block that was freed (mallopt(3)). Each thread
    that has read a long list would then keep twice its size, which not even `trim` returns.
    """
    if _trim is not None:
        _libc.mallopt(_M_MMAP_THRESHOLD, _LARGE_BLOCK)
        _libc.mallopt(_M_TRIM_THRESHOLD, 2 * _LARGE_BLOCK)


def trim() -> None:
    """Return freed memory to the kernel. This takes milliseconds; other threads run meanwhile."""
    if _trim is not None:
        _trim(0)
