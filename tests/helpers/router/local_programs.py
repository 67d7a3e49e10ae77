"""Units and users without systemd: real programs and sockets in a slice's control group, or of a user."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from unittest import mock

import pytest

from dnsproxy.linux import cgroups
from dnsproxy.rules.units import slice_path
from helpers.patience import PATIENCE, wait_for
from helpers.router.firewall_world import control_group

# Control groups belong to the whole machine, so the endpoints of each test process have names of their own.
SUFFIX = f"-{os.getpid()}"

# A socket keeps the control group and the user of the process that made it.
_MAKER = """
import os, socket, sys
import array  # From Python 3.14 on, send_fds imports it, when the new user may not read it any more.
channel, uid = socket.socket(fileno=0), int(sys.argv[1])
make = socket.socket
os.setgid(uid); os.setuid(uid)
while request := channel.recv(100):
    with make(*map(int, request.split())) as made:
        socket.send_fds(channel, [b"."], [made.fileno()])
    channel.send(b"closed")
"""
_current = threading.local()
_plain_init = socket.socket.__init__


def _init(self, family=-1, type=-1, proto=-1, fileno=None):  # noqa: A002 - the names of the original
    program = getattr(_current, "program", None)
    if program is not None and fileno is None:
        family = socket.AF_INET if family == -1 else family
        type = socket.SOCK_STREAM if type == -1 else type  # noqa: A001
        proto = max(proto, 0)
        fileno = program.descriptor(family, type, proto)
    _plain_init(self, family, type, proto, fileno)


class LocalProgram:
    """A program in a namespace, with a control group or a user. It can stand in for the namespace."""

    def __init__(self, namespace, group=None, uid=0):
        self.namespace, self.group, self.uid = namespace, group, uid
        self._lock = threading.Lock()
        self._channel = self._maker = None

    def _joining(self):
        return ["sh", "-c", f'echo $$ >{self.group}/cgroup.procs && exec "$@"', "sh"] if self.group else []

    def command(self, *words):
        """Return a command line that runs as this program, once it is in the namespace."""
        user = ["setpriv", f"--reuid={self.uid}", f"--regid={self.uid}", "--clear-groups"] if self.uid else []
        return [*self._joining(), *user, *map(str, words)]

    def run(self, *words, **options):
        return self.namespace.run(*self.command(*words), **options)

    def start(self):
        if self.group:
            self.group.mkdir(parents=True, exist_ok=True)
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._channel.settimeout(PATIENCE)
        with theirs:
            maker = *self._joining(), sys.executable, "-ISc", _MAKER, str(self.uid)
            self._maker = subprocess.Popen(self.namespace.enter(*maker), stdin=theirs)
        os.close(self.descriptor(socket.AF_INET, socket.SOCK_DGRAM, 0))

    def stop(self):
        """End the program, and remove its slice. The next `start` makes one with another number."""
        self._channel.close()
        self._maker.wait(PATIENCE)
        for group in (self.group, self.group.parent) if self.group else ():
            wait_for(lambda group=group: _is_removed(group), f"{group} to be empty")

    def descriptor(self, *kind):
        with self._lock:
            self._channel.send(" ".join(str(int(number)) for number in kind).encode())
            descriptor = socket.recv_fds(self._channel, 1, 1)[1][0]
            self._channel.recv(100)  # Until the maker has closed its copy, closing ours would free no port.
            return descriptor

    def call(self, function):
        """Call a function whose new sockets are this program's."""
        _current.program = self
        try:
            return function()
        finally:
            _current.program = None


def _is_removed(group):
    with suppress(OSError):
        group.rmdir()
    return not group.exists()


@contextmanager
def hierarchy(directory):
    """Mount cgroup v2 on a directory during the body. Skip the test if this kernel cannot match units."""
    with control_group(directory):
        if reason := cgroups.unsupported():
            pytest.skip(reason)
        yield directory


def unit(namespace, root, name, service="test.service", uid=0):
    """Return a service in the slice of the endpoint `name`. `root` is a mount of cgroup v2."""
    return LocalProgram(namespace, root / slice_path(f"default/{name}") / service, uid)


@contextmanager
def running(*programs):
    """Start programs, and let their `call` work, during the body."""
    with mock.patch.object(socket.socket, "__init__", _init):
        started = []
        try:
            for program in programs:
                program.start()
                started.append(program)
            yield
        finally:
            for program in started:
                program.stop()


def documents(name, allow, *, mode="enforce", deny=None, **spec):
    """Return an endpoint with a policy of its own, or without one if `allow` is None."""
    head = {"apiVersion": "dnsproxy/v1", "metadata": {"name": name, "labels": {"app": name}}}
    rules = {"endpointSelector": {"matchLabels": {"app": name}}, "allow": allow, "deny": deny, "mode": mode}
    objects = [head | {"kind": "Endpoint", "spec": spec}]
    if allow is not None:
        objects.append(head | {"kind": "EgressPolicy", "spec": rules})
    return "".join(f"---\n{json.dumps(each)}\n" for each in objects)
