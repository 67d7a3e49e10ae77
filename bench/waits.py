"""What a client waits for if the servers are far, lossy or broken: `python bench/waits.py [WORD]`, as root.

A WORD chooses the rows that have it in their titles. Each program has mock servers of its own, and all get
the same lookups at the same time. Unlike in forwarders.py, the programs keep their default behaviour:
SmartDNS only has its speed check switched off, and dnsdist gets a cache.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import socket
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from statistics import mean
from typing import TYPE_CHECKING, NamedTuple

import dns.message
import yaml
from far_servers import FarServer, Habit
from page import print_if_missed, print_table

from dnsproxy.demo.lab import Lab, Namespace
from dnsproxy.wire.message import REFUSED, SERVFAIL
from dnsproxy.wire.offsets import ANSWER_COUNT_LOW_BYTE

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

WARM_UP, SECONDS = 5, 30
ORDERS = ("written", "fastest")
PEERS = ("dnsmasq", "Unbound", "SmartDNS", "dnsdist")
POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: names}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  allow: ["*.example.com"]
"""


@dataclass(frozen=True)
class Situation:
    """One row of the table."""

    title: str
    habits: tuple[Habit, ...]
    aims: tuple[str, ...] = ("fastest",)  # the orders that should match the best peer
    rate: float = 20  # lookups a second
    popular: int = 0  # so many names, chosen by Zipf's law; with 0, each name is new
    ttl: int = 300
    network: str = "198.51.100"  # of the servers. A private one makes them look like near forwarders.


GOOD, LOSSY, DYING = Habit(), Habit(loss=0.03), Habit(silent_between=(0.2, inf))
SITUATIONS = (
    Situation("both are well", (GOOD, GOOD), ORDERS),
    Situation("both lose 3 %", (LOSSY, LOSSY), ORDERS),
    Situation("both are private, and lose 3 %", (LOSSY, LOSSY), aims=(), network="192.168.178"),
    Situation("a single one loses 3 %", (LOSSY,), ORDERS),
    Situation("both take 600 ms", (Habit(0.6), Habit(0.6)), ORDERS),
    Situation("the first loses 30 %", (Habit(loss=0.3), GOOD)),
    Situation("the first takes 300 ms", (Habit(0.3), GOOD)),
    Situation("the first takes 1.5 s", (Habit(1.5), GOOD)),
    Situation("the first dies", (DYING, GOOD)),
    Situation("the first dies; 30 lookups", (DYING, GOOD), rate=1),
    Situation("the first fails after 800 ms", (Habit(0.8, rcode=SERVFAIL), GOOD)),
    Situation(
        "the first is poor, the second refuses",
        (Habit(loss=0.03, hard_names=0.02), Habit(rcode=REFUSED)),
        aims=(),
    ),
    Situation("100 popular names, TTL 5 s", (GOOD, GOOD), aims=(), popular=100, ttl=5),
    Situation(
        "20 such names, 9 s of outage", (Habit(silent_between=(0.4, 0.7)),) * 2, aims=(), popular=20, ttl=5
    ),
)


class Outcome(NamedTuple):
    """How one lookup has ended."""

    milliseconds: float
    has_address: bool


@dataclass
class Contestant:
    """A running program, its servers, and the lookups that count."""

    address: str
    servers: list[FarServer] = field(default_factory=list)
    outcomes: list[Outcome] = field(default_factory=list)

    @property
    def mean_wait(self) -> float:
        """In milliseconds."""
        return mean(outcome.milliseconds for outcome in self.outcomes)

    @property
    def load(self) -> float:
        """The upstream queries for each lookup, with the program's own."""
        return sum(server.queries for server in self.servers) / len(self.outcomes)

    @property
    def failures(self) -> int:
        """The lookups that brought no address."""
        return sum(not outcome.has_address for outcome in self.outcomes)

    def __str__(self) -> str:
        waits = sorted(outcome.milliseconds for outcome in self.outcomes)
        cell = f"{self.mean_wait:.0f} / {waits[int(len(waits) * 0.99)]:.0f} / {self.load:.2f}"
        return f"{cell}, {self.failures} failed" if self.failures else cell


def command_for(program: str, folder: Path, address: str, servers: list[str]) -> list[str]:
    """Write the settings of a program into a new folder, and return its command."""
    folder.mkdir()
    if program == "dnsmasq":
        command = ["dnsmasq", "-kRhz", "--pid-file=", f"--listen-address={address}", "-C"]
        lines = [f"server={server}" for server in servers]
    elif program == "Unbound":
        command = ["unbound", "-d", "-c"]
        lines = [f'server: interface: {address} username: "" chroot: "" pidfile: "" use-syslog: no']
        lines += [
            'module-config: "iterator"',
            "remote-control: control-enable: no",
            'forward-zone: name: "."',
        ]
        lines += [f"forward-addr: {server}" for server in servers]
    elif program == "SmartDNS":
        command = ["smartdns", "-f", "-p", f"{folder}/pid", "-c"]
        lines = [f"bind {address}:53", "cache-size 10000", "cache-persist no", f"log-file {folder}/log"]
        lines += ["speed-check-mode none", "dualstack-ip-selection no"]
        lines += [f"server {server}" for server in servers]
    elif program == "dnsdist":
        command = ["dnsdist", "--supervised", "--disable-syslog", "-C"]
        lines = [f'setLocal("{address}:53")', 'setSecurityPollSuffix("")']
        lines += ['getPool(""):setCache(newPacketCache(10000))']
        lines += [f'newServer("{server}")' for server in servers]
    else:
        command = [sys.executable, "-m", "dnsproxy", "run", "--config"]
        (folder / "policies.d").mkdir()
        (folder / "policies.d/names.yaml").write_text(POLICY)
        settings = {
            "listen": [f"{address}:53"],
            "upstream": {"servers": servers, "order": program},
            "sets": {"table": f"inet {program}", "backend": "nft"},
            "state": {"directory": "state"},
            "admin": {"socket": "admin.sock"},
        }
        lines = [yaml.safe_dump(settings)]
    (folder / "settings").write_text("\n".join(lines) + "\n")
    return [*command, f"{folder}/settings"]


async def look_up(address: str, label: str) -> Outcome:
    """Ask as glibc does: twice, and each time for five seconds."""
    query = dns.message.make_query(f"{label}.example.com", "A").to_wire()
    began, has_address = time.monotonic(), False
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as client:
        client.connect((address, 53))
        for _ in range(2):
            with suppress(OSError):
                client.send(query)
                reply = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 4096), 5)
                if has_address := reply[ANSWER_COUNT_LOW_BYTE] > 0:
                    break
    return Outcome(1000 * (time.monotonic() - began), has_address)


async def start(
    program: str, number: int, host: Namespace, situation: Situation, progress: Callable[[], float]
) -> Contestant:
    """Start a program with its servers, and wait until it answers."""
    contestant, addresses = Contestant(f"127.0.{number}.1"), []
    for place, habit in enumerate(situation.habits):
        address = f"{situation.network}.{10 * number + place}"
        host.address("lo", f"{address}/32")
        make_server = partial(FarServer, habit, situation.ttl, progress, seed=place)
        _, server = await asyncio.get_running_loop().create_datagram_endpoint(make_server, (address, 53))
        contestant.servers.append(server)
        addresses.append(address)

    log = host.directory / f"{program}.log"
    host.popen(*command_for(program, host.directory / program, contestant.address, addresses), log=log)
    for attempt in range(100):
        if (await look_up(contestant.address, f"start{attempt}")).has_address:
            return contestant
        await asyncio.sleep(0.3)
    raise SystemExit(f"{program} does not answer: {log.read_text()[-600:]}")


async def send_lookups(situation: Situation, contestants: list[Contestant], begins_at: float) -> None:
    """Give all programs the same lookups, at random times. Those before `begins_at` do not count."""

    async def record(contestant: Contestant, label: str, *, counts: bool) -> None:
        outcome = await look_up(contestant.address, label)
        if counts:
            contestant.outcomes.append(outcome)

    chance, offset, number = random.Random(1), float(-WARM_UP), -1
    weights = [1 / rank for rank in range(1, situation.popular + 1)]
    async with asyncio.TaskGroup() as lookups:
        while (offset := offset + chance.expovariate(situation.rate)) < SECONDS:
            await asyncio.sleep(begins_at + offset - time.monotonic())
            number = chance.choices(range(situation.popular), weights)[0] if weights else number + 1
            for contestant in contestants:
                lookups.create_task(record(contestant, f"n{number}", counts=offset >= 0))


async def compete(situation: Situation, programs: list[str], host: Namespace) -> dict[str, Contestant]:
    """Run all programs through one situation. The caller is inside the namespace."""
    begins_at, contestants = inf, {}

    def progress() -> float:
        return (time.monotonic() - begins_at) / SECONDS

    with ExitStack() as stack:
        for number, program in enumerate(programs, 1):
            contestants[program] = await start(program, number, host, situation, progress)
            for server in contestants[program].servers:
                stack.callback(server.transport.close)
        begins_at = time.monotonic() + WARM_UP
        await send_lookups(situation, list(contestants.values()), begins_at)
    return contestants


def measure(situation: Situation, peers: list[str]) -> list[str]:
    """Return the row of a situation, and report the aims that it misses."""
    with Lab() as lab:
        host = lab.namespace("host")
        results = host.call(lambda: asyncio.run(compete(situation, [*ORDERS, *peers], host)))

    best = min((results[peer].mean_wait for peer in peers), default=inf)
    for order in ORDERS:
        where = f"with `{order}` if {situation.title}"
        print_if_missed(f"the number of failed lookups {where}", results[order].failures, 0)
        if order in situation.aims:
            print_if_missed(f"the mean wait {where}", results[order].mean_wait, max(1.15 * best, best + 10))
        if order in situation.aims and situation.rate > 1:  # On a quiet host, the probes weigh more.
            print_if_missed(f"the load {where}", results[order].load, 1.2)
    return [situation.title, *map(str, results.values())]


if __name__ == "__main__":
    installed = [peer for peer in PEERS if shutil.which(peer.lower())]
    chosen = [each for each in SITUATIONS if " ".join(sys.argv[1:]) in each.title]
    header = ["the servers", *(f"dnsproxy, `{order}`" for order in ORDERS), *installed]
    print_table(header, [measure(situation, installed) for situation in chosen])
