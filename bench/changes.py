"""What a change costs beside many endpoints: `python bench/changes.py [ENDPOINTS]...`, as root, with dnsmasq.

Each endpoint has a file with five entries, and has learned ten names, which make 40 elements. A change lasts
from the request until the daemon is idle again. The daemon's CPU time is measured while nobody asks, and the
longest waits of another client in rounds of their own. All figures are medians.
"""

from __future__ import annotations

import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address
from itertools import repeat
from statistics import median
from threading import Event
from typing import TYPE_CHECKING

import yaml
from intercept import ONE, ROUTER, SERVER, TWO, documents, network, start_daemon
from latency import query
from node import client

from dnsproxy.cli.client import Admin
from dnsproxy.demo.lab import Lab
from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

SIZES, ENTRIES = (10, 100, 1_000), (10, 10_000)
ROUNDS, PACKETS, NEW_NAMES = 9, 2_000, 20_000
IDLE_SECONDS, IDLE_SHARE = 0.1, 0.03  # the daemon is idle when it takes less of a core for so long
WATCHER_SECONDS = 3  # within this time, the daemon notices an edit by itself and reads the files again
LEARNED_NAMES = tuple(f"www{number}.learned.test" for number in range(10))
FIRST_CLIENT = IPv4Address("10.2.0.1")
NEWCOMER = ("/v1/endpoints", "default", "newcomer")


def resolve(sock: socket.socket, name: str) -> None:
    """Ask for a name, which must have an address."""
    sock.send(query(1, name))
    answer_count = int.from_bytes(sock.recv(512)[6:8], "big")
    if not answer_count:
        raise SystemExit(f"the answer for {name} has no address")


def longest_wait(sock: socket.socket, names: Iterator[str], done: Event) -> float:
    """Ask for one name after the other until `done` is set; return the longest wait in milliseconds."""
    longest = 0.0
    while not done.wait(0.003):
        began = time.monotonic()
        resolve(sock, next(names))
        longest = max(longest, time.monotonic() - began)
    return longest * 1e3


class Router:
    """A daemon with so many endpoints, and a bystander."""

    def __init__(self, lab: Lab, endpoints: int) -> None:
        hosts = [f"20.0.{at}.{last} {name}" for at, name in enumerate(LEARNED_NAMES) for last in (1, 2)]
        hosts += [f"{IPv4Address('21.0.0.0') + number} n{number}.test" for number in range(NEW_NAMES)]
        self.clients, self.namespace = network(lab, (ONE, TWO), hosts="\n".join(hosts))
        self.clients.run("ip", "route", "add", "local", "10.2.0.0/16", "dev", "lo")
        self.namespace.route("10.2.0.0/16", ONE)
        self.daemon = start_daemon(lab, self.namespace, documents("bystander", TWO), state="state")
        self.admin = Admin(lab.directory / "admin.sock")
        self._policies = lab.directory / "policies"
        self._new_names = (f"n{number}.test" for number in range(NEW_NAMES))
        self._edits = self._grant_number = 0
        for number in range(endpoints):
            self.write(number, ["first.example:443"])
        self.admin.post("/v1/reload")
        self.settle()
        for number in range(endpoints):
            with self.dns_socket(str(FIRST_CLIENT + number)) as sock:
                for name in LEARNED_NAMES:
                    resolve(sock, name)
        self.settle()

    def dns_socket(self, source: str) -> socket.socket:
        """Return a socket from a client's address to the daemon."""
        return self.clients.call(partial(client, source, ROUTER))

    def write(self, number: int, entries: Sequence[str]) -> None:
        """Write the file of an endpoint, with four entries beside these."""
        own = [f"{label}.site{number}.example:443" for label in ("api", "git", "*.cdn")]
        allow = ["*.learned.test:443", *own, *entries]
        text = yaml.safe_dump_all(documents(f"e{number}", str(FIRST_CLIENT + number), allow=allow))
        (self._policies / f"e{number}.yaml").write_text(text)

    def changes(self) -> dict[str, Callable[[], object]]:
        """Return the changes, in an order that can be repeated. The edit is last: see `rounds`."""
        return {
            "an endpoint comes": partial(self.admin.put, *NEWCOMER, addresses=ONE, labels="app=e0"),
            "an endpoint goes": partial(self.admin.delete, *NEWCOMER),
            "a grant": self._grant,
            "its revocation": lambda: self.admin.delete("/v1/grants", str(self._grant_number)),
            "one line of one policy": self._edit,
        }

    def _grant(self) -> None:
        grant = self.admin.post("/v1/grants", endpoint="default/e0", name="more.test", port=443, seconds=600)
        self._grant_number = grant["number"]

    def _edit(self) -> None:
        self._edits += 1
        self.write(0, [f"edit{self._edits}.example:443"])
        self.admin.post("/v1/reload")

    def settle(self) -> None:
        """Wait until the daemon is idle."""
        for _ in range(1_000):
            before = self.daemon.cpu()
            time.sleep(IDLE_SECONDS)
            if self.daemon.cpu() - before < IDLE_SHARE * IDLE_SECONDS:
                return
        raise SystemExit("the daemon does not become idle")

    def rounds(self) -> Iterator[int]:
        """Begin each round after the file watcher's reload, so that it counts for no other change."""
        for number in range(ROUNDS):
            time.sleep(WATCHER_SECONDS)
            self.settle()
            yield number

    def cost(self, change: Callable[[], object]) -> tuple[float, float]:
        """Return the milliseconds of CPU that a change takes, and the seconds that it lasts."""
        began, before = time.monotonic(), self.daemon.cpu()
        change()
        self.settle()
        return (self.daemon.cpu() - before) * 1e3, time.monotonic() - began

    def waits(self, change: Callable[[], object], seconds: float) -> tuple[float, float]:
        """Return the bystander's longest waits for a cached and a new name, during a change of `seconds`."""
        done = Event()
        with self.dns_socket(TWO) as first, self.dns_socket(TWO) as second, ThreadPoolExecutor(2) as threads:
            resolve(first, "cached.test")
            cached = threads.submit(longest_wait, first, repeat("cached.test"), done)
            new = threads.submit(longest_wait, second, self._new_names, done)
            end = time.monotonic() + seconds
            try:
                change()
                time.sleep(max(0, end - time.monotonic()))
            finally:
                done.set()
        self.settle()
        return cached.result(), new.result()


def print_changes(endpoints: int, first_costs: dict[str, float]) -> None:
    """Print a row for each change. `first_costs` keeps the CPU times of the first size, for the ratio."""
    with Lab() as lab:
        router = Router(lab, endpoints)
        changes = router.changes()
        costs = [{title: router.cost(change) for title, change in changes.items()} for _ in router.rounds()]
        seconds = {title: median(turn[title][1] for turn in costs) for title in changes}
        waits = [
            {title: router.waits(change, seconds[title]) for title, change in changes.items()}
            for _ in router.rounds()
        ]
    for title in changes:
        cpu = round(median(turn[title][0] for turn in costs), 1)  # The ratio follows from the printed cells.
        cached, new = map(median, zip(*(turn[title] for turn in waits), strict=True))
        ratio = cpu / first_costs.setdefault(title, cpu)
        print(
            f"| {endpoints:,} | {title} | {cpu:,.1f} | {ratio:.1f} | {cached:.0f} | {new:.0f} |", flush=True
        )


def packet_cost(entries: int) -> float:
    """Return the microseconds that a datagram takes to the last of so many entries ADDRESS:PORT."""
    targets = [(str(IPv4Address("22.0.0.1") + 2 * number), 10_000 + number) for number in range(entries)]
    with Lab() as lab:
        router, world = Router(lab, 1), lab.namespaces["world"]
        router.namespace.route("22.0.0.0/8", SERVER)
        world.route("default", "192.0.2.1")
        world.address("lo", f"{targets[-1][0]}/32")
        router.write(0, [f"{address}:{port}" for address, port in targets])
        router.admin.post("/v1/reload")
        router.settle()
        udp = partial(socket.socket, type=socket.SOCK_DGRAM)
        with router.clients.call(udp) as sender, world.call(udp) as receiver:
            receiver.bind(targets[-1])
            receiver.settimeout(5)
            sender.bind((str(FIRST_CLIENT), 0))
            sender.connect(targets[-1])
            times = []
            for _ in range(PACKETS):
                began = time.perf_counter()
                sender.send(b"x")  # the kernel carries it through the router within this call
                times.append(time.perf_counter() - began)
                receiver.recv(1)
    return median(times) * 1e6


def main() -> None:
    """Print the table of changes, and the cost of a packet."""
    print("| endpoints | change | CPU, ms | ratio | a cached name waits, ms | a new name waits, ms |")
    print("|---|---|---|---|---|---|")
    first_costs: dict[str, float] = {}
    for endpoints in map(int, sys.argv[1:] or SIZES):
        print_changes(endpoints, first_costs)
    print()
    for entries in ENTRIES:
        try:
            print(f"- With {entries:,} entries `ADDRESS:PORT`, a packet takes {packet_cost(entries):.1f} µs.")
        except (DnsproxyError, OSError) as error:
            raise SystemExit(f"{entries:,} entries ADDRESS:PORT were not applied: {error}") from None


if __name__ == "__main__":
    main()
