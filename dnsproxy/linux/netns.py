"""Network namespaces, and the user namespace in which anybody may create them.

Linux keeps the network namespace per thread, and a socket stays in the one where it was created. So one
process can have sockets in several.
"""

from __future__ import annotations

import errno
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")
P = ParamSpec("P")

NEWNS, NEWUSER, NEWPID, NEWNET = 0x20000, 0x10000000, 0x20000000, 0x40000000  # CLONE_*, linux/sched.h


class Namespace:
    """A thread that stays in a network namespace: that of `fd`, or else the caller's present one."""

    def __init__(self, fd: int | None = None) -> None:
        self._thread = ThreadPoolExecutor(1, "netns")
        if fd is not None:
            self.call(libc.call, "setns", fd, NEWNET)
        self.fd = self.call(current) if fd is None else fd

    def call(self, function: Callable[P, T], *arguments: P.args, **named: P.kwargs) -> T:
        """Call a function in the namespace, and wait for its result."""
        return self._thread.submit(function, *arguments, **named).result()

    def socket(self, family: int, kind: int, protocol: int = 0) -> socket.socket:
        """Return a new non-blocking socket of the namespace."""
        return self.call(socket.socket, family, kind | socket.SOCK_NONBLOCK, protocol)


def current() -> int:
    """Return a new descriptor of the calling thread's network namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def inside(net: Path, function: Callable[[], T]) -> T:
    """Call a function in the network namespace of a file such as /proc/PID/ns/net."""

    def entered() -> T:
        with net.open() as namespace:
            try:
                libc.call("setns", namespace.fileno(), NEWNET)
            except OSError as error:
                raise DnsproxyError(
                    f"cannot enter the network namespace {net}: {error.strerror}; run as root"
                ) from None
        return function()

    with ThreadPoolExecutor(max_workers=1) as thread:  # only the thread enters the namespace, and then ends
        return thread.submit(entered).result()


def sysctl(name: str, value: int | str) -> None:
    """Change a setting such as `ipv4/ip_forward` in the calling thread's network namespace."""
    Path("/proc/sys/net", name).write_text(str(value))


def unshare_user() -> None:
    """Enter a new user namespace with the same uid and gid. The process must have a single thread.

    It has all capabilities there, and none outside. Root keeps its access to the files of other users.
    """
    uid, gid = os.geteuid(), os.getegid()
    if uid == 0:
        _unshare_with_all_ids()
        return
    libc.call("unshare", NEWUSER)
    for name, text in ("setgroups", "deny"), ("uid_map", f"{uid} {uid} 1"), ("gid_map", f"{gid} {gid} 1"):
        Path("/proc/self", name).write_text(text)


def _unshare_with_all_ids() -> None:
    """Only a process outside the namespace may map more than its own ID, so a child stays behind for that."""
    process = Path("/proc/self").resolve()
    wait, release = os.pipe()
    if not (child := os.fork()):
        try:
            os.close(release)
            if os.read(wait, 1):
                for name in "uid_map", "gid_map":
                    ranges = map(str.split, Path("/proc/self", name).read_text().splitlines())
                    (process / name).write_text("".join(f"{low} {low} {size}\n" for low, _, size in ranges))
            os._exit(0)
        finally:
            os._exit(1)
    try:
        libc.call("unshare", NEWUSER)
        os.write(release, b"1")
    finally:
        os.close(wait)
        os.close(release)
        _, failed = os.waitpid(child, 0)
    if failed:
        raise PermissionError(errno.EPERM, "root needs CAP_SETUID, CAP_SETGID and CAP_SETFCAP")
