"""How long changes take after a week: `python bench/aged_changes.py [--last-release] [SITE...]`, as root.

The sites are those of aged.py, but no clock is moved. Each change is measured once, in the order of the
table. Its CPU time counts until the daemon is idle again. On the node, new pods start meanwhile.
"""

from __future__ import annotations

import json
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

import aged
from aged import PATIENCE, Site, daemon_command
from aged_model import OWN_RULES, A, Model, name_of, query
from measure import Tree
from page import print_table

from dnsproxy.demo.lab import wait_for
from dnsproxy.errors import DnsproxyError
from dnsproxy.wire.names import from_text

if TYPE_CHECKING:
    from collections.abc import Callable

SITES = {
    "home": aged.SITES["home"],
    "own-sets": Model(30, has_own_sets=True),
    "node": aged.SITES["node"],
    "office": aged.SITES["office"],
}
COLUMNS = START, EDIT, DENIAL, EDIT_WAIT, TAKE_OVER, TAKE_OVER_WAIT, RESTART, PEAK = (
    "start with an empty kernel",
    "one more name",
    "a denial",
    "longest wait in both edits, s",
    "take-over",
    "longest wait in it, s",
    "restart until ready",
    "peak memory, MB",
)
DENIED, DENIED_SERVER = (76, 77), ("20.0.0.76", 443)  # The sites with these numbers share their addresses.
LOOKUP_PAUSE, STATUS_PAUSE, POD_PAUSE = 0.2, 1.0, 0.5  # seconds


class Changes:
    """Changes one site. Each change returns its seconds by the clock, and the daemon's CPU seconds."""

    def __init__(self, stack: ExitStack, model: Model, *, last_release: bool) -> None:
        self.site = site = Site(stack, model)
        self.longest_wait = self.longest_pod_wait = self.peak_memory = 0.0
        firewall: dict[str, object] = {"firewall": {}} if model.has_own_sets else {}
        self._command = daemon_command(site, last_release=last_release, log={"format": "json"}, **firewall)
        self._documents: list[Any] = list(model.documents())
        self._new_sites = count(10**7, 2)
        if model.has_own_sets:
            site.router.run("nft", "-f", "-", stdin=OWN_RULES)
        site.wan.batch([f"route add local {DENIED_SERVER[0]} dev lo", "route add default via 192.0.2.1"])
        self._server = stack.enter_context(site.wan.call(lambda: socket.create_server(DENIED_SERVER)))
        self._server.settimeout(0)

    def start(self) -> tuple[float, float]:
        """Start a daemon, which is done when it is ready and enforcing."""
        site = self.site
        site.process = site.router.popen(*self._command, log=site.directory / "log")
        seconds = self._seconds_until(self._is_ready, has_dns=False)
        cpu = site.cpu()
        # This request also loads the HTTP server, which is no part of the next change.
        site.serve_during(self.check_that_the_state_fits)
        return seconds, cpu

    def take_over(self) -> tuple[float, float]:
        """Replace the daemon. The waits also count during the repairs that follow its readiness."""
        log = self.site.directory / "log"
        log.unlink()  # The former daemon still writes to that file.
        self.site.process = self.site.router.popen(*self._command, "--take-over", log=log)
        seconds = self._seconds_until(self._is_ready, until_also=lambda: "took over" in log.read_text())
        return seconds, self.site.cpu()

    def _is_ready(self) -> bool:
        said = (self.site.directory / "log").read_text()
        if self.site.process.poll() is not None:
            raise DnsproxyError(f"the daemon has ended: {said}")
        if "ready for DNS" in said:  # A long start goes on before the sets are filled.
            time.sleep(STATUS_PAUSE)
            return json.loads(aged.request(self.site, "/v1/status"))["state"] in ("enforcing", "sets only")
        return '"event": "ready"' in said

    def allow(self) -> tuple[float, float]:
        """Allow one more name, which is done when the reload returns."""
        allowed = self._documents[-1]["spec"]["allow"]
        allowed.append("more.aged.test" if self.site.model.has_own_sets else "more.aged.test:443/TCP")
        cpu_before = self.site.cpu()
        with ThreadPoolExecutor(1) as thread:
            reloading = thread.submit(self._reload)
            seconds = self._seconds_until(reloading.done)
        reloading.result()
        return seconds, self.site.cpu() - cpu_before

    def deny(self) -> tuple[float, float]:
        """Deny two names, which is done when the last endpoint can no longer connect to their address."""
        self.site.ask([(self.site.model.endpoints - 1, query(name_of(DENIED[0]), A))])
        if not self._connects():
            raise DnsproxyError("an allowed address is closed")
        self._documents[-1]["spec"]["deny"] = [f"n{number}.sites.aged.test" for number in DENIED]
        cpu_before = self.site.cpu()
        with ThreadPoolExecutor(1) as thread:
            reloading = thread.submit(self._reload)
            seconds = self._seconds_until(lambda: not self._connects())
            self._seconds_until(reloading.done)
        reloading.result()
        return seconds, self.site.cpu() - cpu_before

    def restart(self) -> tuple[float, float]:
        """Stop the daemon, and start another one. The stop does not count."""
        self.site.process.terminate()
        self.site.process.wait(PATIENCE)
        return self.start()

    def take_waits(self) -> str:
        """Return the cell with the longest waits since the last call."""
        of_pod = f"; a new pod {self.longest_pod_wait:.1f}" if self.site.cluster else ""
        cell = f"{self.longest_wait:.2f}{of_pod}"
        self.longest_wait = self.longest_pod_wait = 0.0
        return cell

    def check_that_the_state_fits(self) -> None:
        """Raise an error if addresses were evicted, since that work would count as the changes' own."""
        if json.loads(aged.request(self.site, "/v1/status"))["evictions"]:
            raise DnsproxyError("the generated state does not fit into the sets")

    def _seconds_until(
        self,
        is_done: Callable[[], bool],
        *,
        has_dns: bool = True,
        until_also: Callable[[], bool] = lambda: True,
    ) -> float:
        """Return how long a condition takes, once the daemon is idle.

        Clients ask for names meanwhile, and `until_also` keeps them asking for longer.
        """

        def watch() -> float:
            began = time.monotonic()
            wait_for(is_done, PATIENCE, "the end of a change")
            seconds = time.monotonic() - began
            wait_for(until_also, PATIENCE, "the work after a change")
            return seconds

        with ThreadPoolExecutor(2) as threads:  # A slow lookup must not delay the stopwatch.
            watching = threads.submit(watch)
            starting = threads.submit(self._start_pods, lambda: watching.done() or not has_dns)
            while not (watching.done() and starting.done()):
                if has_dns:
                    self._look_up()
                self.site.serve_for(LOOKUP_PAUSE)
        starting.result()
        seconds = watching.result()
        self.site.skip(0)
        self.peak_memory = max(self.peak_memory, Tree(self.site.process.pid).peak())
        return seconds

    def _look_up(self) -> None:
        began = time.monotonic()
        self.site.ask([(0, query(name_of(next(self._new_sites)), A))])
        self.longest_wait = max(self.longest_wait, time.monotonic() - began)

    def _start_pods(self, is_over: Callable[[], bool]) -> None:
        """Start one pod after the other on a node, and note how long each waits for its first answer."""
        while self.site.cluster and not is_over():
            pod = self.site.cluster.add_pod()
            with pod.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sock:
                began, wire = time.monotonic(), query(name_of(next(self._new_sites)), A)
                wait_for(partial(self._is_answered, sock, wire), PATIENCE, "a new pod's first answer")
                self.longest_pod_wait = max(self.longest_pod_wait, time.monotonic() - began)
            time.sleep(POD_PAUSE)

    def _is_answered(self, sock: socket.socket, wire: bytes) -> bool:
        """Send a query, and wait for a second. A resolver's five seconds would hide how long it takes."""
        sock.settimeout(1)
        sock.sendto(wire, self.site.dns_server)
        try:
            return sock.recv(512)[3] & 15 == 0
        except TimeoutError:
            return False

    def _connects(self) -> bool:
        site, last = self.site, self.site.model.endpoints - 1
        machine, source = site.cluster.pods[last] if site.cluster else site.lan, (site.model.address(last), 0)
        try:
            machine.call(lambda: socket.create_connection(DENIED_SERVER, PATIENCE, source)).close()
        except ConnectionError:
            return False
        with suppress(BlockingIOError):  # The address may have closed before the handshake's last packet.
            self._server.accept()[0].close()
        return True

    def _reload(self) -> None:
        policy = self.site.directory / "policy/all.yaml"
        policy.write_text("\n---\n".join(map(json.dumps, self._documents)))
        aged.request(self.site, "/v1/reload", "POST")


class NodeChanges(Changes):
    """Changes the node. Its edits are those of the clusterwide policy, which concerns all pods."""

    NAME = f"n{DENIED[0]}.more.aged.test"  # It has the address of DENIED_SERVER.

    def allow(self) -> tuple[float, float]:
        """Allow one more name, which is done when the last pod can connect to its address."""
        self.site.ask([(self.site.model.endpoints - 1, query(from_text(self.NAME), A))])
        return self._edit([self.NAME], is_done=self._connects)

    def deny(self) -> tuple[float, float]:
        """Take that name out again, which is done when the pod can no longer connect."""
        return self._edit([], is_done=lambda: not self._connects())

    def _edit(self, names: list[str], is_done: Callable[[], bool]) -> tuple[float, float]:
        assert self.site.cluster is not None
        if is_done():
            raise DnsproxyError("the verdict has changed before the edit")
        cpu_before = self.site.cpu()
        self.site.cluster.allow_to_all(*names)
        return self._seconds_until(is_done), self.site.cpu() - cpu_before


def measure(changes: Changes) -> list[str]:
    """Return the cells of one site."""
    cells = {START: _cell(*changes.start()), EDIT: _cell(*changes.allow()), DENIAL: _cell(*changes.deny())}
    cells[EDIT_WAIT] = changes.take_waits()
    changes.site.serve_during(changes.check_that_the_state_fits)
    cells[TAKE_OVER] = _cell(*changes.take_over())
    cells[TAKE_OVER_WAIT] = changes.take_waits()
    cells[RESTART] = _cell(*changes.restart())
    cells[PEAK] = f"{changes.peak_memory:.0f}"
    return [cells[column] for column in COLUMNS]


def _cell(seconds: float, cpu: float) -> str:
    return f"{seconds:.1f} / {cpu:.1f}"


def main() -> None:
    """Print the table."""
    names, last_release = aged.chosen_sites("Measure how long changes take after a week.", SITES)
    rows = []
    for name in names:
        with ExitStack() as stack:
            kind = NodeChanges if SITES[name].is_node else Changes
            changes = kind(stack, SITES[name], last_release=last_release)
            rows.append(["home, your own sets" if name == "own-sets" else name, *measure(changes)])
            print("measured:", " | ".join(rows[-1]), file=sys.stderr, flush=True)
            changes.site.process.kill()
    print_table(["done after, s / CPU, s", *COLUMNS], rows)


if __name__ == "__main__":
    main()
