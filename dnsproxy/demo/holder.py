"""The process that holds one network namespace of a lab, and empties it when the lab is gone.

The lab keeps the writing end of this process's standard input and never writes. When the lab ends in any way
(`close`, an exception, SIGTERM, kill -9, a test's timeout), the kernel closes that end, and the read here
returns. Then this process kills every process in its namespace, also grandchildren and daemons, and removes
the lab's directory. With this last process, the kernel removes the namespace and its links. So there is only
one way of cleaning up, and it works even after kill -9.

The holder creates the namespace itself. That proves that no process of the machine is in it, unless the
process has joined the lab. It starts without site-packages, so it can import no dependency.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time

from dnsproxy.linux import libc

OURS = 0  # the inode of the network namespace that `main` has created; no namespace has 0
_CLONE_NEWNET = 0x40000000  # importing linux/netns.py would double this process's start-up time


def neighbours() -> list[int]:
    """Return the other processes in our network namespace."""
    running = map(int, filter(str.isdigit, os.listdir("/proc")))  # noqa: PTH208 - pathlib is slow to import
    return [pid for pid in running if pid != os.getpid() and inside(pid)]


def inside(pid: int) -> bool:
    """Tell whether a process is in our network namespace; False if it has ended or cannot be seen."""
    try:
        return os.stat(f"/proc/{pid}/ns/net").st_ino == OURS  # noqa: PTH116 - as above
    except OSError:
        return False


def end(pid: int) -> None:
    """Kill one process by a handle: its number may belong to another process by now."""
    try:
        handle = libc.pidfd_open(pid)
    except OSError:
        return
    try:
        if inside(pid):
            libc.pidfd_send_signal(handle, signal.SIGKILL)
    except ProcessLookupError:
        pass
    finally:
        os.close(handle)


def sweep() -> None:
    """Kill until no process is left; the next round finds those that were forked meanwhile."""
    while found := neighbours():
        for pid in found:
            end(pid)
        time.sleep(0.005)


def main(directory: str) -> None:
    """Create a network namespace, print `ready`, wait for the end of the lab, and clean up."""
    global OURS  # noqa: PLW0603 - the namespace is a property of the process
    # The holder and the lab both look processes up by number, and would find those of somebody else.
    if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":
        sys.exit("/proc belongs to another PID namespace; mount a new one")
    try:
        libc.call("unshare", _CLONE_NEWNET)
    except OSError as error:
        sys.exit(f"unshare failed: {error.strerror}")
    OURS = os.stat("/proc/thread-self/ns/net").st_ino  # noqa: PTH116 - as above
    print("ready", flush=True)
    while os.read(0, 1):
        pass
    sweep()
    shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main(sys.argv[1])
