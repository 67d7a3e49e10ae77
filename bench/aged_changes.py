"""How long changes take after a week: `python bench/aged_changes.py [--release f2771973] [SITE...]`, as root.

The sites are those of aged.py, but no clock is moved. Each change is measured once, in the order of the
table. Its CPU time counts until the daemon is idle again.
"""

from __future__ import annotations

import json
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from typing import TYPE_CHECKING, Any

import aged
from aged import PATIENCE, Site, daemon_command
from aged_model import OWN_RULES, A, Model, name_of, query
from measure import Tree
from page import print_table

from dnsproxy.demo.lab import wait_for
from dnsproxy.errors import DnsproxyError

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
LOOKUP_PAUSE, STATUS_PAUSE = 0.2, 1.0  # seconds


class Changes:
    """Changes one site. Each change returns its seconds by the clock, and the daemon's CPU seconds."""

    def __init__(self, stack: ExitStack, model: Model, release: str | None) -> None:
        self.site = site = Site(stack, model)
        self.longest_wait = self.peak_memory = 0.0
        firewall: dict[str, object] = {"firewall": {}} if model.has_own_sets else {}
        self._command = daemon_command(site, release, log={"format": "json"}, **firewall)
        self._documents: list[Any] = list(model.documents())
        self._new_sites = count(10**7, 2)
        if model.has_own_sets:
            site.router.run("nft", "-f", "-", stdin=OWN_RULES)
        site.wan.batch([f"route add local {DENIED_SERVER[0]} dev lo", "route add default via 192.0.2.1"])
        self._server = stack.enter_context(site.wan.call(lambda: socket.create_server(DENIED_SERVER)))
        self._server.settimeout(0)

    def start(self, *, takes_over: bool = False) -> tuple[float, float]:
        """Start a daemon, which is done when it is ready and enforcing."""
        site, log = self.site, self.site.directory / "log"
        log.unlink(missing_ok=True)  # A former daemon may still write to that file.
        site.process = site.router.popen(*self._command, *["--take-over"] * takes_over, log=log)

        def is_ready() -> bool:
            said = log.read_text()
            if site.process.poll() is not None:
                raise DnsproxyError(f"the daemon has ended: {said}")
            if "ready for DNS" in said:  # A long start goes on before the sets are filled.
                time.sleep(STATUS_PAUSE)
                return json.loads(aged.request(site, "/v1/status"))["state"] in ("enforcing", "sets only")
            return '"event": "ready"' in said

        seconds = self._seconds_until(is_ready, has_dns=takes_over)
        cpu = site.cpu()
        # This request also loads the HTTP server, which is no part of the next change.
        site.serve_during(self.check_that_the_state_fits)
        return seconds, cpu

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

    def check_that_the_state_fits(self) -> None:
        """Raise an error if addresses were evicted, since that work would count as the changes' own."""
        if json.loads(aged.request(self.site, "/v1/status"))["evictions"]:
            raise DnsproxyError("the generated state does not fit into the sets")

    def _seconds_until(self, is_done: Callable[[], bool], *, has_dns: bool = True) -> float:
        """Return how long a condition takes, once the daemon is idle. A client asks for names meanwhile."""

        def watch() -> float:
            began = time.monotonic()
            wait_for(is_done, PATIENCE, "the end of a change")
            return time.monotonic() - began

        with ThreadPoolExecutor(1) as thread:  # A slow lookup must not delay the stopwatch.
            watching = thread.submit(watch)
            while not watching.done():
                if has_dns:
                    self._look_up()
                self.site.serve_for(LOOKUP_PAUSE)
        seconds = watching.result()
        self.site.skip(0)
        self.peak_memory = max(self.peak_memory, Tree(self.site.process.pid).peak())
        return seconds

    def _look_up(self) -> None:
        began = time.monotonic()
        self.site.ask([(0, query(name_of(next(self._new_sites)), A))])
        self.longest_wait = max(self.longest_wait, time.monotonic() - began)

    def _connects(self) -> bool:
        source = self.site.model.address(self.site.model.endpoints - 1), 0
        try:
            self.site.lan.call(lambda: socket.create_connection(DENIED_SERVER, PATIENCE, source)).close()
        except ConnectionError:
            return False
        with suppress(BlockingIOError):  # The address may have closed before the handshake's last packet.
            self._server.accept()[0].close()
        return True

    def _reload(self) -> None:
        policy = self.site.directory / "policy/all.yaml"
        policy.write_text("\n---\n".join(map(json.dumps, self._documents)))
        aged.request(self.site, "/v1/reload", "POST")


def measure(changes: Changes) -> list[str]:
    """Return the cells of one site."""
    cells = {START: _cell(*changes.start()), EDIT: _cell(*changes.allow()), DENIAL: _cell(*changes.deny())}
    cells[EDIT_WAIT], changes.longest_wait = f"{changes.longest_wait:.2f}", 0.0
    changes.site.serve_during(changes.check_that_the_state_fits)
    if changes.site.model.endpoints <= SITES["home"].endpoints:  # At the larger sites, it takes minutes.
        cells[TAKE_OVER] = _cell(*changes.start(takes_over=True))
        cells[TAKE_OVER_WAIT] = f"{changes.longest_wait:.2f}"
    cells[RESTART] = _cell(*changes.restart())
    cells[PEAK] = f"{changes.peak_memory:.0f}"
    return [cells.get(column, "") for column in COLUMNS]


def _cell(seconds: float, cpu: float) -> str:
    return f"{seconds:.1f} / {cpu:.1f}"


def main() -> None:
    """Print the table."""
    names, release = aged.chosen_sites("Measure how long changes take after a week.", SITES)
    rows = []
    for name in names:
        with ExitStack() as stack:
            changes = Changes(stack, SITES[name], release)
            rows.append(["home, your own sets" if name == "own-sets" else name, *measure(changes)])
            print("measured:", " | ".join(rows[-1]), file=sys.stderr, flush=True)
            changes.site.process.kill()
    print_table(["done after, s / CPU, s", *COLUMNS], rows)


if __name__ == "__main__":
    main()
