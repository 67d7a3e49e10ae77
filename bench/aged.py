"""What the daemon costs after a week: `python bench/aged.py [--last-release] [SITE...]`, as root.

The daemon starts from the stored state of aged_model.py, on a router with real queries and nftables. Its
clocks move by a second whenever it is idle, so five minutes take only as long as their work. On the node, it
is the agent of a cluster (aged_cluster.py), whose programs `tools/parts system` installs.

A daemon that has lived through the week also has what is never stored, such as cached answers and the
addresses that have gone. So the site `grown` starts without a state, and makes the home's lookups of a week.
"""

from __future__ import annotations

import argparse
import json
import mmap
import selectors
import shutil
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from aged_model import AAAA, HOUR, STREAM_SERVERS, STREAMS, TXT, A, Model, answer, name_of, query
from measure import Tree, process_time
from page import print_table
from versions import CHECKOUT, RELEASE

from dnsproxy.demo.lab import Lab
from dnsproxy.errors import DnsproxyError
from dnsproxy.wire.message import SERVFAIL

if TYPE_CHECKING:
    import subprocess
    from collections.abc import Callable, Collection, Iterator

    from aged_cluster import AgedCluster

HERE = Path(__file__).resolve().parent
SITES = {
    "empty": Model(1),
    "home": Model(30),
    "grown": Model(30),
    "smartdns": Model(30),
    "audit": Model(30, is_audited=True),
    "node": Model(110, is_node=True),
    "office": Model(300),
}
ROUTER, UPSTREAM = ("10.0.0.1", 53), ("127.0.0.1", 5300)
SECONDS = 300  # that are measured; each timer of minutes fires at least once
DAYS, PARTS_OF_DAY = 7, 4  # The lookups of each part of a day are made at one time.
FLOWS = 100_000
PATIENCE = 600  # real seconds
WAKE_UP = b"\0"  # a datagram that is no query
COLUMNS = CORE, WRITTEN, ASKED, MEMORY, AFTER_STATUS, RESTART, SCRAPE, WAIT = (
    "% of a core",
    "MB written an hour",
    "upstream queries a second",
    "MB of memory",
    "MB after `status`",
    "restart to first answer, CPU s",
    "scrape, CPU s",
    "longest wait, s",
)
Row = tuple[str, dict[str, float]]


class Site:
    """Clients, a router and its upstream server. This process plays all but the program on the router."""

    process: subprocess.Popen[str]

    def __init__(self, stack: ExitStack, model: Model) -> None:
        self.model = model
        self.forwarded = self.answered = 0
        lab = stack.enter_context(Lab())
        self.directory = lab.directory
        self.lan, self.router, self.wan = map(lab.namespace, ("lan", "router", "wan"))
        lab.link(self.wan, self.router, ["192.0.2.2/24"], ["192.0.2.1/24"])
        self.router.route("default", "192.0.2.2")
        self.router.forward()
        self.cluster: AgedCluster | None = None
        if model.is_node:
            import aged_cluster  # noqa: PLC0415 - it needs the packages of the tests

            self.cluster = aged_cluster.AgedCluster(stack, lab, model)
            self.dns_server = self.cluster.dns_server
            self._clients = [pod.call(lambda: _bound(("", 0))) for pod in self.cluster.pods]
            self._upstream = self.wan.call(lambda: _bound(self.dns_server))
        else:
            addresses = [model.address(number) for number in range(model.endpoints)]
            lab.link(self.lan, self.router, [f"{address}/16" for address in addresses], [f"{ROUTER[0]}/16"])
            self.lan.route("default", ROUTER[0])
            self.dns_server = ROUTER
            self._clients = self.lan.call(lambda: [_bound((address, 0)) for address in addresses])
            self._upstream = self.router.call(lambda: _bound(UPSTREAM))
        self._selector = stack.enter_context(selectors.DefaultSelector())
        for sock in (self._upstream, *self._clients):
            self._selector.register(stack.enter_context(sock), selectors.EVENT_READ, sock)
        (self.directory / "clock").write_bytes(bytes(8))
        with (self.directory / "clock").open("r+b") as file:
            self._added = memoryview(mmap.mmap(file.fileno(), 8)).cast("d")

    def cpu(self) -> float:
        """Return the CPU seconds of the program."""
        return process_time(self.process.pid)

    def start(self, command: list[str]) -> float:
        """Start a program. Return its CPU seconds until the first answer, once it is idle."""
        self.process = self.router.popen(*command, log=self.directory / "log")
        if self.cluster:  # Without the agent's rules, the pods would ask the cluster's DNS themselves.
            self._serve_until(lambda: "chain" in self.router.run("nft", "list", "chains").stdout)
        answered = self.answered

        def has_answered() -> bool:
            if self.answered == answered:
                self._clients[0].sendto(query(name_of(10), A), self.dns_server)
                time.sleep(0.05)
            return self.answered > answered

        self._serve_until(has_answered)
        seconds = self.cpu()
        self.skip(0)
        return seconds

    def ask(self, lookups: list[tuple[int, bytes]]) -> None:
        """Send queries, and wait until all have succeeded."""
        expected = self.answered + len(lookups)
        for endpoint, wire in lookups:
            self._clients[endpoint].sendto(wire, self.dns_server)
        self._serve_until(lambda: self.answered >= expected)

    def ask_for_all(self, query_type: int) -> None:
        """Have each device ask for all names of its week."""
        for numbers in zip(*map(self.model.sites, range(self.model.endpoints)), strict=True):
            self.ask([(device, query(name_of(number), query_type)) for device, number in enumerate(numbers)])

    def send_from_all(self, datagram: bytes, target: tuple[str, int]) -> None:
        """Have each client send a datagram."""
        for client in self._clients:
            client.sendto(datagram, target)

    def skip(self, seconds: float, *, waits: bool = True) -> None:
        """Move the daemon's clocks, wake it, and wait until it is idle."""
        self._added[0] += seconds
        self._clients[0].sendto(WAKE_UP, self.dns_server)
        if waits:
            self._serve_until(self._is_idle)

    def serve_during(self, work: Callable[[], object]) -> None:
        """Do slow work in a thread. If the upstream server paused for it, the daemon would halve its pace."""
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(work)
            self._serve_until(running.done)
        running.result()
        self.skip(0)

    def serve_for(self, seconds: float) -> None:
        """Play the upstream server for some real seconds."""
        end = time.monotonic() + seconds
        self._serve_until(lambda: time.monotonic() >= end)

    def _is_idle(self) -> bool:
        before = self.cpu()
        if self._selector.select(0.003):
            return False
        for thread in Path(f"/proc/{self.process.pid}/task").iterdir():
            with suppress(OSError):
                if (thread / "stat").read_text().rpartition(")")[2].split()[0] != "S":
                    return False
        return self.cpu() == before

    def _serve_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not is_done():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise DnsproxyError(f"the program has ended or hangs: {(self.directory / 'log').read_text()}")
            for key, _ in self._selector.select(0.002):
                with suppress(BlockingIOError):
                    for _ in range(1000):
                        self._receive(key.data)

    def _receive(self, sock: socket.socket) -> None:
        wire, peer = sock.recvfrom(4096, socket.MSG_DONTWAIT)
        if wire == WAKE_UP:  # It passes an agent that does not redirect its pods' queries yet.
            return
        if sock is self._upstream:
            self.forwarded += 1
            sock.sendto(answer(wire), peer)
            return
        code = wire[3] & 15
        if code == SERVFAIL:  # The client asks again, as a resolver does.
            end = wire.index(0, 12) + 1
            sock.sendto(query(wire[12:end], wire[end + 1]), self.dns_server)
        elif code:
            raise DnsproxyError(f"an allowed name got the response code {code}")
        else:
            self.answered += 1


def _bound(address: tuple[str, int]) -> socket.socket:
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind(address)
    return sock


def daemon_command(
    site: Site, *, last_release: bool = False, is_new: bool = False, **sections: object
) -> list[str]:
    """Return the command for this checkout or the last release, and write its settings and policies.

    It gets the state of a week, unless it `is_new`.
    """
    directory, version = site.directory, RELEASE if last_release else CHECKOUT
    (directory / "policy").mkdir()
    if documents := list(site.model.documents()):
        (directory / "policy/all.yaml").write_text("\n---\n".join(map(json.dumps, documents)))
    settings = {
        "listen": [f"{ROUTER[0]}:{ROUTER[1]}"],
        "upstream": {"servers": [f"{UPSTREAM[0]}:{UPSTREAM[1]}"]},
        "firewall": {"inside": ["lan"]},
        "policy": {"directory": str(directory / "policy")},
        "state": {"directory": str(directory / "state")},
        "admin": {"socket": str(directory / "admin.sock")},
    }
    if site.cluster:  # The chart writes the settings of an agent.
        settings |= site.cluster.settings
    else:
        settings = version.settings("router", **settings)
    config = directory / "config.yaml"
    config.write_text(json.dumps(settings | sections))
    program = [*version.python, str(HERE / "moved_clock.py"), str(directory / "clock")]
    command = [*program, "run", "-c", str(config)]
    if is_new:
        return command
    if site.cluster:  # An agent loads the addresses of only those pods that its state knows.
        site.start(command)
        site.process.terminate()
        site.process.wait(PATIENCE)
        site.router.run("nft", "flush", "ruleset")
    site.model.store(directory / "state")
    return command


def settle(site: Site, seconds: int = 600) -> None:
    """Let some scans pass, and then the renewals that are due, for so many seconds at most."""
    for _ in range(3):
        site.skip(301)
    quiet = 0
    for _ in range(seconds):
        forwarded = site.forwarded
        site.skip(1)
        quiet = quiet + 1 if site.forwarded == forwarded else 0
        if quiet == 5:
            return


def grow(site: Site) -> None:
    """Make the lookups of a week. Renewals are paced by the second, so they catch up only once a day."""
    parts = DAYS * PARTS_OF_DAY
    for part in range(parts):
        for lookups in site.model.lookups_in_part(part, parts):
            site.ask(lookups)
        site.skip(0)
        site.skip(24 * HOUR / PARTS_OF_DAY)
        if (part + 1) % PARTS_OF_DAY == 0:
            settle(site, HOUR)


def everyday(site: Site) -> dict[str, float]:
    """Return the cost of the usual queries."""

    def written() -> int:
        return int(Path(f"/proc/{site.process.pid}/io").read_text().split("wchar:")[1].split()[0])

    cpu, octets, forwarded, began = site.cpu(), written(), site.forwarded, time.monotonic()
    skipped = 0.0
    for second in range(SECONDS):
        site.ask(list(site.model.lookups(second)))
        left = max(0.0, second + 1 - skipped - (time.monotonic() - began))  # Real time passes as well.
        site.skip(left)
        skipped += left
    seconds = skipped + time.monotonic() - began  # more than SECONDS if the program was too busy
    return {
        CORE: 100 * (site.cpu() - cpu) / seconds,
        WRITTEN: (written() - octets) / 1e6 * HOUR / seconds,
        ASKED: (site.forwarded - forwarded) / seconds,
        MEMORY: Tree(site.process.pid).resident(),
    }


def request(site: Site, path: str, method: str = "GET") -> str:
    """Return the admin API's reply to a request."""
    curl = ["curl", "-fsS", "-X", method, "--unix-socket", str(site.directory / "admin.sock")]
    return site.router.run(*curl, f"http://localhost{path}", timeout=PATIENCE).stdout


def request_cost(site: Site, path: str) -> float:
    """Return the CPU seconds for one request to the admin API."""
    before = site.cpu()
    request(site, path)
    return site.cpu() - before


def memory_after_status(site: Site) -> float:
    """Return the megabytes of a daemon that has answered `status`, for which it loads its HTTP server."""
    request_cost(site, "/v1/status")
    return Tree(site.process.pid).resident()


def with_flows(site: Site) -> dict[str, float]:
    """Open many UDP flows. Return the usual cost, and the longest wait for a new name as they are judged."""

    def send() -> None:
        for port in range(10_000, 10_000 + FLOWS // len(STREAM_SERVERS)):
            with _bound((site.model.address(0), port)) as sock:
                for server in STREAM_SERVERS:
                    sock.sendto(b"x", (socket.inet_ntoa(server), 443))

    site.router.sysctl("net.netfilter.nf_conntrack_udp_timeout", HOUR)
    site.ask([(0, query(STREAMS, A))])
    site.serve_during(lambda: site.lan.call(send))
    site.skip(60, waits=False)
    longest = 0.0
    for number in range(100):
        time.sleep(0.1)
        began = time.monotonic()
        site.ask([(1, query(name_of(10**7 + 2 * number), A))])
        longest = max(longest, time.monotonic() - began)
    site.skip(0)
    return everyday(site) | {WAIT: longest}


def measure_daemon(name: str, site: Site, *, last_release: bool) -> Iterator[Row]:
    """Yield the rows of one site."""
    command = daemon_command(site, last_release=last_release, is_new=name in ("empty", "grown"))
    if name == "empty":
        site.start(command)
        yield "empty", {MEMORY: Tree(site.process.pid).resident(), AFTER_STATUS: memory_after_status(site)}
        return
    if name == "grown":
        site.start(command)
        grow(site)
        figures = everyday(site) | {AFTER_STATUS: memory_after_status(site)}
        yield "home, grown by lookups", figures | {SCRAPE: request_cost(site, "/metrics")}
        return
    site.start(command)  # This fills the kernel's sets.
    site.process.kill()
    site.process.wait()
    figures = {RESTART: site.start(command)}
    if site.model.is_audited:
        site.ask_for_all(TXT)  # This fills the audit record, and changes no lease.
    settle(site)
    label = "home, audited" if site.model.is_audited else name
    figures |= everyday(site)
    figures[AFTER_STATUS] = memory_after_status(site)
    figures[SCRAPE] = request_cost(site, "/metrics")
    yield label, figures
    if name == "home":
        yield f"home, {FLOWS:,} UDP flows", with_flows(site)


def measure_smartdns(site: Site) -> Iterator[Row]:
    """Yield the row of SmartDNS, which puts the addresses of the same week into one pair of sets."""
    sets = "table inet smart { set v4 { type ipv4_addr; }; set v6 { type ipv6_addr; }; }"
    site.router.run("nft", "-f", "-", stdin=sets + "\n")
    config = site.directory / "smartdns.conf"
    settings = [
        f"bind {ROUTER[0]}:{ROUTER[1]}",
        f"server {UPSTREAM[0]}:{UPSTREAM[1]}",
        "cache-persist no",
        "speed-check-mode none",
        "dualstack-ip-selection no",
        "log-level fatal",
        f"log-file {site.directory}/smartdns.log",
        "nftset /aged.test/#4:inet#smart#v4,#6:inet#smart#v6",
    ]
    config.write_text("\n".join(settings) + "\n")
    restart = site.start(["smartdns", "-f", "-c", str(config), "-p", str(site.directory / "pid")])
    for query_type in (A, AAAA):
        site.ask_for_all(query_type)
    yield "home, SmartDNS", everyday(site) | {RESTART: restart}


def _cell(figure: float | None) -> str:
    if figure is None:
        return ""
    return f"{figure:,.0f}" if figure >= 10 else f"{figure:.2f}"


def add_release_option(parser: argparse.ArgumentParser) -> None:
    """Add the option `--last-release`."""
    parser.add_argument("--last-release", action="store_true", help="measure the last release's code instead")


def chosen_sites(description: str, sites: Collection[str]) -> tuple[list[str], bool]:
    """Return the sites that the command line chooses, and whether it asks for the last release."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("sites", nargs="*", metavar="SITE", help=f"of {', '.join(sites)} (all)")
    add_release_option(parser)
    options = parser.parse_args()
    if unknown := set(options.sites).difference(sites):
        parser.error(f"no site {', '.join(sorted(unknown))}; choose from {', '.join(sites)}")
    return options.sites or list(sites), options.last_release


def main() -> None:
    """Print the table."""
    names, last_release = chosen_sites("Measure what the daemon costs after a week.", SITES)
    rows = []
    for name in names:
        if name == "smartdns" and not shutil.which("smartdns"):
            print("smartdns is not installed, so it is left out", file=sys.stderr)
            continue
        with ExitStack() as stack:
            site = Site(stack, SITES[name])
            if name == "smartdns":
                measured = measure_smartdns(site)
            else:
                measured = measure_daemon(name, site, last_release=last_release)
            for label, figures in measured:
                rows.append([label, *(_cell(figures.get(column)) for column in COLUMNS)])
                print("measured:", " | ".join(rows[-1]), file=sys.stderr, flush=True)
            site.process.kill()
    print_table(["after a week", *COLUMNS], rows)


if __name__ == "__main__":
    main()
