"""System calls for which Python 3.11 has no function."""

from __future__ import annotations

import ctypes
import os

_LIBC = ctypes.CDLL(None, use_errno=True)


def call(function: str, *arguments: int | str | bytes | os.PathLike[str] | None) -> int:
    """Call a function of the C library; OSError if it fails."""
    values = (
        ctypes.c_long(value or 0) if value is None or isinstance(value, int) else os.fsencode(value)
        for value in arguments
    )
    result: int = getattr(_LIBC, function)(*values)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
