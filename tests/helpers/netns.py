"""A network namespace of its own for the calling thread, and for what it starts from then on.

Linux keeps the namespace per thread; new threads and processes inherit it. When the last of them and
the last socket made in it are gone, the kernel removes it: there is nothing to clean up.
"""

from __future__ import annotations

import ctypes
import os
from contextlib import contextmanager
from pathlib import Path

import pytest

from dnsproxy.linux import version

_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


@contextmanager
def network_namespace():
    """Run the body in a fresh network namespace; PermissionError without CAP_SYS_ADMIN."""
    before = os.open(Path("/proc/thread-self/ns/net"), os.O_RDONLY)
    try:
        _check(_libc.unshare(_CLONE_NEWNET))
        try:
            yield
        finally:
            _check(_libc.setns(before, _CLONE_NEWNET))
    finally:
        os.close(before)


@contextmanager
def entered(path):
    """Run the body in the network namespace at a path, such as /proc/PID/ns/net."""
    with network_namespace(), Path(path).open() as namespace:
        _check(_libc.setns(namespace.fileno(), _CLONE_NEWNET))
        yield


def _check(result):
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def linux_from(major, minor):
    """Tell whether the kernel has at least this version."""
    return version.running() >= (major, minor)


def needs_linux(major, minor, feature):
    """Skip a test on older kernels; also where kernel tests are required."""
    return pytest.mark.skipif(not linux_from(major, minor), reason=f"needs Linux {major}.{minor}: {feature}")
