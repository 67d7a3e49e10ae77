"""System calls for which Python 3.11 has no function."""

from __future__ import annotations

import ctypes
import os
from typing import TypeAlias

Argument: TypeAlias = int | str | bytes | os.PathLike[str] | list[bytes] | None

_LIBC = ctypes.CDLL(None, use_errno=True)


def call(function: str, *arguments: Argument) -> int:
    """Call a function of the C library; OSError if it fails."""
    result: int = getattr(_LIBC, function)(*map(_to_c, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _to_c(value: Argument) -> object:
    if value is None or isinstance(value, int):
        return ctypes.c_long(value or 0)
    if isinstance(value, list):
        return (ctypes.c_char_p * (len(value) + 1))(*value, None)
    return os.fsencode(value)
