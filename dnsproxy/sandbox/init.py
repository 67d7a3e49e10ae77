"""Process 1 of the sandbox. It starts the command and reaps orphans; when it ends, the kernel kills the rest.

It tells the supervisor (`process.py`) one word at a time:

    ready        with descriptors of itself, the network namespace and the view; then it waits for an answer
    started      with a descriptor of the command
    stopped N    by the signal N
    continued
    discarded L  one line of the list of files that are thrown away
    exited N     negative for a signal
    error TEXT

The answer is `start`. At any time, the supervisor can send `resolver TEXT` with a new resolv.conf, and
`hosts` with the descriptor of a new /etc/hosts.
Before `start`, it can send `variable NAME=VALUE` for the command's environment.
"""

from __future__ import annotations

import array  # noqa: F401 - Python 3.14 imports it in `send_fds`, when --hide may have hidden its library
import os
import signal
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc, netns, seccomp
from dnsproxy.sandbox import mounts
from dnsproxy.sandbox.files.view import View
from dnsproxy.sandbox.options import FAILED, NOT_EXECUTABLE, NOT_FOUND
from dnsproxy.sandbox.remedies import step

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.sandbox.options import Options

_PR_SET_PDEATHSIG = 1
_BEFORE_SIGTERM, _BEFORE_SIGKILL = 0.1, 2.0  # seconds for the processes that outlive the command
_variables: dict[bytes, bytes] = {}  # that the supervisor has set


def main(
    options: Options, resolv_conf: str, channel: socket.socket, alarm: int, view: View | None = None
) -> NoReturn:
    """Run in a fresh child of the supervisor. A write to `alarm` wakes the supervisor if it is stopped."""
    try:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        view, supervisor = view or View(options), os.getppid()
        with step("create the namespaces of the command"):
            libc.call("unshare", netns.NEWPID | netns.NEWNET | netns.NEWNS)
        if os.fork():  # only children enter a new PID namespace
            os._exit(0)
        with step("mount /proc"):
            mounts.mount_proc()
        view.mount(resolv_conf)
        descriptors = [libc.pidfd_open(1), netns.current(), *view.open_for_supervisor()]
        socket.send_fds(channel, [b"ready"], descriptors)
        for descriptor in descriptors:
            os.close(descriptor)
        if _wait_for(b"start", channel, view):
            # The supervisor is our parent by now. If it has died before this call, the next send fails.
            libc.call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
            _set_next_pid(supervisor)  # unique on the host, so two runs do not share /tmp/job.$$
            if not (command := os.fork()):
                _set_next_pid(None)
                _confine(options)
                socket.send_fds(channel, [b"started"], [libc.pidfd_open(os.getpid())])
                _execute(options.command, mask)
            threading.Thread(target=_wait_for, args=[b"", channel, view], daemon=True).start()
            view.keep()
            code = _watch(command, channel, alarm)
            _end_background_processes()
            for line in view.discarded():
                channel.send(os.fsencode(f"discarded {line}"))
            channel.send(b"exited %d" % code)
    except Exception as error:
        channel.send(os.fsencode(f"error {error}"))
    finally:
        os._exit(FAILED)


def _set_next_pid(number: int | None) -> None:
    """Choose the ID of the next process. None: a random one, far from those of other sandboxes."""
    with suppress(OSError):  # the kernel was built without this file
        limit = int(Path("/proc/sys/kernel/pid_max").read_text())
        chosen = number or limit // 2 + int.from_bytes(os.urandom(4)) % (limit // 2)
        Path("/proc/sys/kernel/ns_last_pid").write_text(str(chosen - 1))


def _wait_for(word: bytes, channel: socket.socket, view: View) -> bool:
    """Follow the host's files until the supervisor sends a word. False if it has gone instead."""
    with suppress(ConnectionError):
        while True:
            message, descriptors, _, _ = socket.recv_fds(channel, 65_536, 1)
            if not message:
                break
            if message == word:
                return True
            if message.startswith(b"variable "):
                name, _, value = message.removeprefix(b"variable ").partition(b"=")
                _variables[name] = value
                continue
            with suppress(OSError, DnsproxyError):  # the host has removed the file for a moment
                if message == b"hosts":
                    with os.fdopen(descriptors[0], "rb") as file:
                        file.seek(0)
                        view.replace(Path("/etc/hosts"), file.read())
                else:
                    mounts.set_resolver(message.removeprefix(b"resolver ").decode(errors="replace"))
    return False


def _confine(options: Options) -> None:
    """Give up the capabilities over the network, the mounts and process 1, even as root."""
    with step("make the settings of the kernel read-only"):
        mounts.protect_kernel_settings()
    with step("create the user namespace of the command"):
        netns.unshare_user()
    seccomp.refuse_ways_out()
    if options.strict_sockets:
        mounts.restrict_sockets(options.sockets)


def _execute(command: Sequence[str], mask: Iterable[int]) -> None:
    # Undo what Python has changed at its start: three signals, and LC_CTYPE in the C locale (PEP 538).
    for number in signal.SIGPIPE, signal.SIGXFSZ:
        signal.signal(number, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    environment = Path("/proc/self/environ").read_bytes().split(b"\0")[:-1]
    environment = [entry for entry in environment if entry.partition(b"=")[0] not in _variables]
    environment += map(b"=".join, _variables.items())
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:  # unlike Python's, the C library's runs a script without #!
        libc.call("execvpe", command[0], list(map(os.fsencode, command)), environment)
    except OSError as error:
        is_missing = isinstance(error, FileNotFoundError)
        hint = _hint(command) if is_missing else ""
        os.write(2, os.fsencode(f"dnsproxy: {command[0]}: {error.strerror}{hint}\n"))
        os._exit(NOT_FOUND if is_missing else NOT_EXECUTABLE)


def _hint(command: Sequence[str]) -> str:
    """Return the likely mistake in a command line whose command was not found."""
    if "--" in command:
        return "; this word was taken as the command. If it is a second value, repeat the option before it"
    if " " in command[0]:
        return "; pass the command and its arguments as separate words, or use `sh -c`"
    return ""


def _watch(command: int, channel: socket.socket, alarm: int) -> int:
    """Return the exit code of the command when it has ended."""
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
            return os.waitstatus_to_exitcode(status)


def _end_background_processes() -> None:
    """Let them clean up before the kernel kills them. Git packs in the background, and would leave a lock."""
    # A process that has only just detached may not be ready for the signal yet.
    if _wait_for_children(_BEFORE_SIGTERM):
        return
    with suppress(ProcessLookupError):
        os.kill(-1, signal.SIGTERM)  # all others in this PID namespace
        os.kill(-1, signal.SIGCONT)
    _wait_for_children(_BEFORE_SIGKILL)


def _wait_for_children(seconds: float) -> bool:
    """Reap children until none is left. False if that takes too long."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            child, _ = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return True
        if not child:
            time.sleep(0.005)
    return False
