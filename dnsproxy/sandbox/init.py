"""Process 1 of the sandbox. It starts the command and reaps orphans; when it ends, the kernel kills the rest.

It tells the supervisor (`process.py`) one word at a time:

    ready        with descriptors of itself and of the network namespace; then it waits for an answer
    started      with a descriptor of the command
    stopped N    by the signal N
    continued
    exited N     negative for a signal
    error TEXT
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc, netns
from dnsproxy.sandbox import mounts
from dnsproxy.sandbox.options import FAILED, NOT_EXECUTABLE, NOT_FOUND
from dnsproxy.sandbox.remedies import step

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.sandbox.options import Options

_PR_SET_PDEATHSIG = 1


def main(options: Options, resolv_conf: str, channel: socket.socket, alarm: int) -> NoReturn:
    """Run in a fresh child of the supervisor. A write to `alarm` wakes the supervisor if it is stopped."""
    try:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        with step("create the namespaces of the command"):
            sockets = mounts.host_sockets()
            libc.call("unshare", netns.NEWPID | netns.NEWNET | netns.NEWNS)
        if os.fork():  # only children enter a new PID namespace
            os._exit(0)
        with step("mount /proc"):
            mounts.mount_proc()
        try:
            mounts.hide(sockets, options.sockets, resolv_conf)
        except OSError as error:
            raise DnsproxyError(f"cannot hide the sockets of the host: {error}") from None
        socket.send_fds(channel, [b"ready"], [libc.pidfd_open(1), netns.current()])
        if channel.recv(1):
            # The supervisor is our parent by now. If it has died before this call, the next send fails.
            libc.call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
            if not (command := os.fork()):
                _confine(options)
                socket.send_fds(channel, [b"started"], [libc.pidfd_open(os.getpid())])
                _execute(options.command, mask)
            _watch(command, channel, alarm)
    except Exception as error:
        channel.send(os.fsencode(f"error {error}"))
    finally:
        os._exit(FAILED)


def _confine(options: Options) -> None:
    """Give up the capabilities over the network, the mounts and process 1, even as root."""
    with step("create the user namespace of the command"):
        netns.unshare_user()
    if options.strict_sockets:
        mounts.restrict_sockets(options.sockets)


def _execute(command: Sequence[str], mask: Iterable[int]) -> None:
    # Undo what Python has changed at its start: three signals, and LC_CTYPE in the C locale (PEP 538).
    for number in signal.SIGPIPE, signal.SIGXFSZ:
        signal.signal(number, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    environment = Path("/proc/self/environ").read_bytes().split(b"\0")[:-1]
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:  # unlike Python's, the C library's runs a script without #!
        libc.call("execvpe", command[0], list(map(os.fsencode, command)), environment)
    except OSError as error:
        os.write(2, os.fsencode(f"dnsproxy: {command[0]}: {error.strerror}\n"))
        os._exit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE)


def _watch(command: int, channel: socket.socket, alarm: int) -> None:
    while True:
        child, status = os.waitpid(-1, os.WUNTRACED | os.WCONTINUED)
        if child != command:
            continue
        if os.WIFSTOPPED(status):
            channel.send(b"stopped %d" % os.WSTOPSIG(status))
        elif os.WIFCONTINUED(status):
            channel.send(b"continued")
            with suppress(BlockingIOError):
                os.write(alarm, b"1")
        else:
            channel.send(b"exited %d" % os.waitstatus_to_exitcode(status))
            return
