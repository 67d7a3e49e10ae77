"""Asking as much as is answered: dnsperf with so many queries in flight, and what they cost."""

from __future__ import annotations

import re
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING

from world import CLIENTS, PORT

from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from forwarders import Run

SOCKETS = 8  # that ask; with SO_REUSEPORT the kernel spreads them over several listeners
REPEATS = 3


@dataclass(frozen=True)
class Load:
    """What came of one run of dnsperf; `cpu` seconds are those of the forwarder."""

    sent: int
    completed: int
    codes: dict[str, int]
    seconds: float
    cpu: float = 0.0

    @property
    def cost(self) -> float:
        """CPU microseconds per answered query."""
        return self.cpu / max(self.completed, 1) * 1e6

    @property
    def rate(self) -> float:
        """Answers per second."""
        return self.completed / self.seconds

    def failed(self, expected: str = "NOERROR") -> int:
        """Return how many queries got no answer, or none of the expected codes, separated by blanks."""
        return self.sent - sum(self.codes.get(code, 0) for code in expected.split())


def median_cost(loads: Iterable[Load]) -> float:
    """Return the CPU microseconds per query, as the median of some rounds."""
    return median(load.cost for load in loads)


@dataclass(frozen=True)
class Demand:
    """The questions of files, one for each client, asked `once` or repeatedly, with so many in flight."""

    queries: tuple[Path, ...]
    outstanding: int = 100
    tcp: bool = False
    once: bool = False
    binary: bool = False  # the files have whole messages, as on a stream
    rate: int = 0  # queries a second; 0: as many as are answered


def ask(run: Run, demand: Demand, seconds: float) -> Load:
    """Ask for at most `seconds`."""
    for _ in range(REPEATS):
        try:
            return _ask_once(run, demand, seconds)
        except DnsproxyError as error:
            # dnsmasq closes each TCP connection after 100 queries. Now and then, dnsperf then reads from a
            # socket that it has just closed, and exits.
            if not (demand.tcp and "Bad file descriptor" in str(error)):
                raise
            print(f"dnsperf has failed with {run.label}, so the measurement is repeated", file=sys.stderr)
    return _ask_once(run, demand, seconds)


def _ask_once(run: Run, demand: Demand, seconds: float) -> Load:
    transport = ["-m", "tcp"] if demand.tcp else ["-b", "2048"]  # kilobytes of socket buffers
    clients = len(demand.queries)
    common = [
        "dnsperf", "-s", "127.0.0.1", "-p", str(PORT), "-l", f"{seconds:g}",
        *(["-n", "1"] if demand.once else []), "-q", str(demand.outstanding // clients),
        "-c", str(SOCKETS if clients == 1 else 1), "-T", "1", *transport,
        *(["-B"] if demand.binary else []), *(["-Q", str(demand.rate)] if demand.rate else []),
    ]  # fmt: skip

    def said(client: str, queries: Path) -> str:
        command = [*common, "-a", client, "-d", str(queries)]
        return run.world.namespace.run(*command, timeout=seconds + 30).stdout  # type: ignore[no-any-return]

    tree = run.tree()
    before = tree.cpu()
    with ThreadPoolExecutor(clients) as threads:
        loads = [*map(_read, threads.map(said, CLIENTS, demand.queries))]
    return Load(
        sent=sum(load.sent for load in loads),
        completed=sum(load.completed for load in loads),
        codes=dict(sum((Counter(load.codes) for load in loads), Counter())),
        seconds=max(load.seconds for load in loads),
        cpu=tree.cpu() - before,
    )


def prime(run: Run, *queries: Path) -> None:
    """Ask every question of the files twice: our packet cache takes a reply at the second time."""
    for _ in range(2):
        ask(run, Demand(queries, once=True), 300)


def _read(said: str) -> Load:
    codes = re.search(r"Response codes:\s+(.*)", said)
    if not codes:
        raise DnsproxyError(f"dnsperf got no answer: {said[-500:]}")
    return Load(
        sent=int(_number(said, "Queries sent")),
        completed=int(_number(said, "Queries completed")),
        codes={code: int(count) for code, count in re.findall(r"([A-Z]+) (\d+) \(", codes[1])},
        seconds=_number(said, r"Run time \(s\)"),
    )


def _number(said: str, key: str) -> float:
    found = re.search(rf"{key}:\s+([\d.]+)", said)
    if not found:
        raise DnsproxyError(f"dnsperf did not say {key!r}: {said[-500:]}")
    return float(found[1])
