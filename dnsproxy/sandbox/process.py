"""The supervisor's side of the command: the caller sees only us, so we pass on signals, stops and the end."""

from __future__ import annotations

import fcntl
import os
import resource
import select
import signal
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc, mounts
from dnsproxy.sandbox import init
from dnsproxy.sandbox.messages import say
from dnsproxy.sandbox.watchdog import Watchdog

if TYPE_CHECKING:
    from dnsproxy.sandbox.files.view import View
    from dnsproxy.sandbox.options import Options

_PR_SET_CHILD_SUBREAPER = 36
_REPORT = 1.0  # seconds after the command's end in which a late Ctrl-C does not cut off the report
_FORWARDED = {
    signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2,
    signal.SIGALRM, signal.SIGWINCH, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT,
}  # fmt: skip


class Command:
    """A command in its namespaces, which does not run before `run`. Create it before any thread."""

    def __init__(self, options: Options, resolv_conf: str, view: View | None = None) -> None:
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._alarm, alarm = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._pidfd: int | None = None
        self._patient_until = 0.0
        self._git = view.files.git if view else None
        self.messages: list[str] = []  # about files, for the user when the command has ended
        self._starting = threading.Lock()
        libc.call("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # process 1 is born as our grandchild
        if not (child := os.fork()):
            self._channel.close()
            init.main(options, resolv_conf, theirs, alarm, view)
        theirs.close()
        os.close(alarm)
        os.waitpid(child, 0)
        _, _, (self._init, self.network, *of_view) = self._receive()
        # Process 1 cannot signal us. The kernel does it instead, when this pipe is written to or closed.
        fcntl.fcntl(self._alarm, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(self._alarm, fcntl.F_SETSIG, signal.SIGCONT)
        fcntl.fcntl(self._alarm, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_BLOCK, _FORWARDED)
        self._watchdog: Watchdog | None = None
        if git := self._git:
            root, scratch = of_view
            unused = self._channel.fileno(), self._alarm, self.network, root
            self._watchdog = Watchdog(lambda: say(*git.finish_after_kill(scratch)), self._init, unused)
            git.start(mounts.path_of(root), scratch)
            os.close(root)
        threading.Thread(target=self._forward_signals, name="signals", daemon=True).start()

    def run(self) -> int:
        """Start the command and wait for its exit code, which is negative for a signal."""
        with self._starting:
            self._channel.send(b"start")
            _, _, (self._pidfd,) = self._receive()
        discarded: list[str] = []
        further_words = select.poll()
        further_words.register(self._channel, select.POLLIN)
        while True:
            word, value, _ = self._receive()
            if word == "exited":
                # Wait also for all that the command has left behind.
                os.waitid(libc.P_PIDFD, self._init, os.WEXITED | os.WNOWAIT)
                _reclaim_terminal()
                if discarded:
                    self.messages.append("\n".join(discarded))
                self._finish_git()  # while signals still go to the command, so that none cuts this short
                self._pidfd, self._patient_until = None, time.monotonic() + _REPORT
                return int(value)
            if word == "discarded":
                discarded.append(value)
            if word == "stopped" and not further_words.poll(0):
                with suppress(BlockingIOError):
                    os.read(self._alarm, 4096)
                _raise(int(value))

    def set_variable(self, name: str, value: str) -> None:
        """Change the command's environment, before `run`."""
        self._channel.send(os.fsencode(f"variable {name}={value}"))

    def set_resolver(self, resolv_conf: str) -> None:
        """Give the running command another resolv.conf."""
        with suppress(OSError):  # it has just ended
            self._channel.send(f"resolver {resolv_conf}".encode())

    def set_hosts(self, content: bytes) -> None:
        """Give the command another /etc/hosts. It may be too large for a message."""
        with os.fdopen(libc.memfd_create("hosts"), "wb") as file, suppress(OSError):  # it has just ended
            file.write(content)
            file.flush()
            socket.send_fds(self._channel, [b"hosts"], [file.fileno()])

    def close(self) -> None:
        """Kill all that still runs in the sandbox, and wait until it is gone."""
        with suppress(ProcessLookupError):
            libc.pidfd_send_signal(self._init, signal.SIGKILL)
        os.waitid(libc.P_PIDFD, self._init, os.WEXITED)
        self._finish_git()

    def _finish_git(self) -> None:
        if self._git and self._watchdog:
            self.messages += self._git.finish()
            self._watchdog.dismiss()
            self._watchdog = None

    def _receive(self) -> tuple[str, str, list[int]]:
        message, descriptors, _, _ = socket.recv_fds(self._channel, 65_536, 4)
        word, _, value = os.fsdecode(message).partition(" ")
        if word in ("", "error"):
            raise DnsproxyError(value or "process 1 of the sandbox was killed, and the command with it")
        return word, value, descriptors

    def _forward_signals(self) -> None:
        while True:
            info = signal.sigwaitinfo(_FORWARDED)
            # The terminal signals the whole process group, but only the session leader when it hangs up.
            ours_alone = info.si_code <= 0 or (info.si_signo == signal.SIGHUP and os.getsid(0) == os.getpid())
            with self._starting, suppress(ProcessLookupError):
                if (command := self._pidfd) is None:
                    time.sleep(max(0.0, self._patient_until - time.monotonic()))
                    _raise(info.si_signo)
                elif ours_alone:
                    libc.pidfd_send_signal(command, info.si_signo)


def _raise(number: int) -> None:
    """Take the default action of a signal, even of a blocked one."""
    signal.raise_signal(number)  # first, or the terminal's own Ctrl-Z, still pending, would stop us as well
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reclaim_terminal() -> None:
    """Take the terminal from a dead process group: a shell inside cannot name ours to give it back."""
    with suppress(OSError), Path("/dev/tty").open("rb") as terminal:
        try:
            os.killpg(os.tcgetpgrp(terminal.fileno()), 0)
        except ProcessLookupError:
            os.tcsetpgrp(terminal.fileno(), os.getpgrp())


def exit_like(code: int) -> NoReturn:
    """End as the command did. A shell leaves its loop only if we die of the same signal."""
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # ours would replace the command's
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        _raise(-code)
    os._exit(code if code >= 0 else 128 - code)
