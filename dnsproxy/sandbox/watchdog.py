"""A process that takes over a last duty of the supervisor, if that is killed."""

from __future__ import annotations

import os
import select
import signal
from typing import TYPE_CHECKING

from dnsproxy.linux import libc

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class Watchdog:
    """Calls `duty` when this process and that of the descriptor `init` are gone. Create it before any thread.

    `unused` are the descriptors that it must not keep open.
    """

    def __init__(self, duty: Callable[[], None], init: int, unused: Iterable[int]) -> None:
        supervisor = libc.pidfd_open(os.getpid())
        self._pid = os.fork()
        if self._pid:
            os.close(supervisor)
            # The command shares our process group, and so could kill us both with one signal.
            os.setpgid(self._pid, self._pid)
            return
        try:
            for descriptor in unused:
                os.close(descriptor)
            for process in supervisor, init:
                ended = select.poll()
                ended.register(process, select.POLLIN)
                ended.poll()
            duty()
        finally:
            os._exit(0)

    def dismiss(self) -> None:
        """End it, because the duty is done."""
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
