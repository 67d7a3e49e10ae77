"""System calls for which Python 3.11 has no function, or has one only in some builds.

A Python that was built for an old C library, as conda-forge's is, lacks the pidfd and memfd functions, and
some constants.
"""

from __future__ import annotations

import ctypes
import os
from typing import TypeAlias

Argument: TypeAlias = int | str | bytes | os.PathLike[str] | list[bytes] | None

CLOCK_BOOTTIME = 7  # linux/time.h
F_SETPIPE_SZ = 1031  # linux/fcntl.h
O_PATH = 0o10000000  # asm-generic/fcntl.h
P_PIDFD = 3  # for os.waitid, linux/wait.h
TCP_USER_TIMEOUT = 18  # linux/tcp.h

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434  # by number, because glibc has functions only from 2.36 on
_MFD_CLOEXEC = 1
_LIBC = ctypes.CDLL(None, use_errno=True)


def call(function: str, *arguments: Argument) -> int:
    """Call a function of the C library; OSError if it fails."""
    result: int = getattr(_LIBC, function)(*map(_to_c, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def pidfd_open(pid: int) -> int:
    """Return a descriptor of a process. Unlike the number, it never comes to mean another process."""
    return call("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process of a descriptor."""
    call("syscall", _PIDFD_SEND_SIGNAL, pidfd, number, None, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file that exists only in memory."""
    return call("memfd_create", name, _MFD_CLOEXEC)


def _to_c(value: Argument) -> object:
    if value is None or isinstance(value, int):
        return ctypes.c_long(value or 0)
    if isinstance(value, list):
        return (ctypes.c_char_p * (len(value) + 1))(*value, None)
    return os.fsencode(value)
