"""A node with 110 clients. dnsproxy intercepts their queries behind its firewall; CoreDNS is asked itself."""

from __future__ import annotations

import json
import os
import shutil
import socket
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from intercept import ROUTER, SERVER, documents, network, start_daemon
from latency import query
from load import Load
from measure import Tree

from dnsproxy.demo.lab import wait_for
from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from contextlib import ExitStack

    from dnsproxy.demo.lab import Lab, Namespace

PODS = tuple(f"10.1.0.{last}" for last in range(10, 120))
QUERIES = tuple(query(number, f"n{number}.test") for number in range(20))
_CONDA = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "dnsproxy/conda/bin")
COREDNS = shutil.which("coredns") or shutil.which("coredns", path=_CONDA)


class Node:
    """One of the two programs on a router, and a socket for each client."""

    def __init__(self, program: str, lab: Lab, stack: ExitStack) -> None:
        clients, router = network(lab, PODS, ttl=30)
        if program == "dnsproxy":
            pods = [
                part for number, pod in enumerate(PODS) for part in documents(f"pod{number}", pod, SERVER)
            ]
            self._tree, server = start_daemon(lab, router, pods), SERVER
        else:
            config, log = lab.directory / "Corefile", lab.directory / "coredns.log"
            config.write_text(f".:53 {{\n  cache 30\n  forward . {SERVER}\n}}\n")
            self._tree, server = Tree(router.popen(str(COREDNS), "-conf", str(config), log=log).pid), ROUTER
            wait_for(lambda: "CoreDNS-" in log.read_text(), 60, "CoreDNS")
        self._sockets = [stack.enter_context(clients.call(partial(client, pod, server))) for pod in PODS]
        for wire in QUERIES * 2:
            self._ask_all(wire)
        self._require_cache(program, router)

    def _require_cache(self, program: str, router: Namespace) -> None:
        """Fail if the program forwards the known names, since the figure is that of its cache."""
        before = _packets_to_server(router)
        answered = sum(map(self._ask_all, QUERIES))
        forwarded = _packets_to_server(router) - before
        if answered < len(QUERIES) * len(PODS) or forwarded >= len(QUERIES):
            raise DnsproxyError(f"{program} does not answer the node's clients from its cache")

    def ask(self, seconds: float) -> Load:
        """Let all clients ask at once, again and again."""
        began, before, rounds, answered = time.monotonic(), self._tree.cpu(), 0, 0
        while (taken := time.monotonic() - began) < seconds:
            answered += self._ask_all(QUERIES[rounds % len(QUERIES)])
            rounds += 1
        return Load(rounds * len(PODS), answered, {"NOERROR": answered}, taken, self._tree.cpu() - before)

    def _ask_all(self, wire: bytes) -> int:
        for sock in self._sockets:
            sock.send(wire)
        answered = 0
        for sock in self._sockets:
            with suppress(TimeoutError):
                answered += sock.recv(512)[3] & 15 == 0
        return answered


def _packets_to_server(router: Namespace) -> int:
    (link,) = json.loads(router.run("ip", "-json", "-stats", "link", "show", "world").stdout)
    return int(link["stats64"]["tx"]["packets"])


def client(source: str, server: str, kind: int = socket.SOCK_DGRAM) -> socket.socket:
    """Return a socket from an address to a DNS server."""
    sock = socket.socket(type=kind)
    sock.settimeout(10)
    sock.bind((source, 0))
    sock.connect((server, 53))
    return sock
