"""One run of `dnsproxy exec`, from the first namespace to the exit code."""

from __future__ import annotations

import gc
import os
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.linux import netns
from dnsproxy.sandbox.files.view import View
from dnsproxy.sandbox.messages import say
from dnsproxy.sandbox.process import Command
from dnsproxy.sandbox.remedies import step
from dnsproxy.sandbox.resolver import Resolver

if TYPE_CHECKING:
    from dnsproxy.sandbox.options import Options


def run(options: Options) -> int:
    """Run a command in a sandbox; return its exit code, which is negative for a signal.

    This takes over the process: it must have a single thread, and it never leaves the namespaces again.
    """
    gc.disable()  # until the command starts: there is nothing to collect yet
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if the caller ignores it, no child can be waited for
    while (spare := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass  # a closed standard stream must not become one of our sockets
    os.close(spare)
    resolver, view = Resolver(), View(options)
    if options.write and Path(__file__).parents[2] != Path.cwd():
        # `python -m` searches the working directory first. The command could leave a module there for us.
        sys.path[:] = [folder for folder in sys.path if folder not in ("", str(Path.cwd()))]
    with step("create a user namespace"):
        netns.unshare_user()
    command = Command(options, resolver.inside, view)
    try:
        # Imported after the fork, so that process 1 stays small.
        from dnsproxy.sandbox.gateway import Gateway  # noqa: PLC0415
        from dnsproxy.sandbox.network import Network  # noqa: PLC0415

        with step("build the network of the sandbox"):
            network = Network(command.network)
        say(*(f"note: {note}" for note in view.files.notes))
        return Gateway(options, network).run(command)
    finally:
        command.close()
        say(*command.messages)
