"""The program as a process of its own, started in a tenth of the time.

Loading the program takes a second of CPU, and the tests start it a hundred times. So one helper process
(multiprocessing's forkserver) loads it once, and each start is a fork of that process. What a user runs,
`python -m dnsproxy`, is started by test_cli.py and a few others.
"""

from __future__ import annotations

import ctypes
import itertools
import multiprocessing
import os
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import warnings
from contextlib import suppress
from functools import cache
from pathlib import Path

from helpers import other_resolver
from helpers.commands import daemon_logs
from helpers.patience import PATIENCE


def _ports_of_this_worker():
    """Return ports that no other worker of xdist gets. Their order differs from that of a concurrent run."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    ports = range(20_000 + worker, 32_000, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
    first = secrets.randbelow(len(ports))
    return itertools.cycle([*ports[first:], *ports[:first]])


_PORTS = _ports_of_this_worker()


def free_port():
    """Return a port that nobody uses, for UDP and TCP.

    It is below those that the kernel gives to clients. So no connection of another test takes it before it is
    used here.
    """
    while True:
        port = next(_PORTS)
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as udp, socket.socket() as tcp:
            udp.bind(("127.0.0.1", port))
            tcp.bind(("127.0.0.1", port))
            return port


class Program:
    """A running `dnsproxy ARGUMENTS`, with the methods of subprocess.Popen.

    Standard output and error go to files. `namespace` is the ID of a process whose network and mounts it
    gets.
    """

    def __init__(self, *arguments, error, output=None, namespace=None):
        Path(error).write_text("")
        if output is not None:
            Path(output).write_text("")
        files = (str(output or error), str(error))
        details = (list(map(str, arguments)), files, namespace, dict(os.environ))
        self._process = _starter().Process(target=_main, args=details, daemon=True)
        self._process.start()
        self.pid = self._process.pid
        if {"run", "dyndns", "controller"}.intersection(arguments[:1]):
            daemon_logs.watch(self, error)

    @property
    def returncode(self):
        return self._process.exitcode

    def poll(self):
        return self._process.exitcode

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def run(*arguments, namespace=None):
    """Run a command line to its end, as subprocess.run does."""
    with tempfile.TemporaryDirectory() as folder:
        output, error = Path(folder, "output"), Path(folder, "error")
        code = Program(*arguments, output=output, error=error, namespace=namespace).wait(PATIENCE)
        return subprocess.CompletedProcess(arguments, code, output.read_text(), error.read_text())


@cache
def _starter():
    """Return the forkserver's context. The server finds modules where this process does."""
    made = multiprocessing.get_context("forkserver")
    made.set_forkserver_preload(["helpers.commands.program", "helpers.commands.loaded"])
    before = os.environ.get("PYTHONPATH", "")
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    multiprocessing.forkserver.ensure_running()
    os.environ["PYTHONPATH"] = before
    return made


def _main(arguments, files, namespace, environment):
    """Be the program, in the new process."""
    os.setsid()
    for number, path in zip((0, 1, 2), (os.devnull, *files), strict=True):
        descriptor = os.open(path, os.O_RDWR | os.O_APPEND)
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdout, sys.stderr = os.fdopen(1, "w"), os.fdopen(2, "w", buffering=1)
    if namespace is not None:
        for kind in ("net", "mnt"):
            _enter(f"/proc/{namespace}/ns/{kind}")
    os.environ.clear()
    os.environ.update(environment)
    other_resolver.hide_if_the_tests_do()
    sys.argv = ["dnsproxy", *arguments]
    # pytest's filter for warnings does not reach this process, and Python hides this kind by default.
    warnings.filterwarnings("error", category=DeprecationWarning, module="dnsproxy")
    from dnsproxy.cli import main  # noqa: PLC0415 - the server has loaded it

    main()


def _enter(path):
    folder = Path.cwd()
    with Path(path).open() as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"{path} cannot be entered")
    os.chdir(folder)  # a mount namespace begins at its root
