"""The scenarios, one function for each; they have a letter on the command line.

    a  known names                    c  names whose answers rotate      g  more names, more rules
    b  names seen for the first time  d  denied names                    h  many queries in flight
    f  known names over TCP           l  latency at a steady pace        s  start and restart
    t  the traffic of real clients    n  a node with 110 clients

The programs of a scenario take turns, each round in another order. The last release takes its turn
together with this checkout, because the machine's speed can change within seconds.
"""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from statistics import median
from typing import TYPE_CHECKING, NamedTuple

from forwarders import DNSDIST, FILLERS, FORWARDERS, LAST_RELEASE, OURS, Forwarder, Run
from latency import Delays, connected, paced, query
from load import Demand, Load, ask, prime
from node import COREDNS, Node
from traffic import TRAFFIC
from world import CLIENTS, DOMAIN, FRESH, KNOWN, PORT, UPSTREAM

from dnsproxy.demo.lab import Lab

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from world import Workshop

FEW = 1_000  # names, as one machine uses them in an hour
POOLS = 50  # names whose answers rotate
NAMES = (1_000, 100_000)
PATTERNS = (10, 10_000)
OUTSTANDING = (1_000, 5_000)
SLOW = 200  # ms
REST = 6.0  # seconds until a program has done everything that it put off: our state is written within five
PACE = 100  # queries per second


class Memory(NamedTuple):
    """Resident megabytes of a program after its start, and after it was asked for all names."""

    idle: float
    known: float


class Restart(NamedTuple):
    """A plain restart: seconds without answers, and of CPU until the first one."""

    gap: float
    cpu: float


@dataclass
class Results:
    """Everything measured: by scenario and then by program, a value per round."""

    loads: dict[str, dict[str, list[Load]]] = field(default_factory=dict)
    delays: dict[str, list[Delays]] = field(default_factory=dict)
    memory: dict[str, Memory] = field(default_factory=dict)
    restarts: dict[str, list[Restart]] = field(default_factory=dict)

    def added_latency(self, label: str) -> float:
        """Return the milliseconds by which a program's median latency is above that of the server alone."""
        pairs = zip(self.delays[label], self.delays["NSD"], strict=True)
        return median(program.p50 - server.p50 for program, server in pairs)


@dataclass
class Bench:
    """One run of the tool: the programs that take part, the number of rounds, and their seconds."""

    workshop: Workshop
    only: Sequence[str]
    rounds: int
    seconds: float
    stack: ExitStack
    results: Results = field(default_factory=Results)
    began: float = field(default_factory=time.monotonic)
    _known: list[Run] = field(default_factory=list)

    def say(self, text: str) -> None:
        """Print progress."""
        print(f"{time.monotonic() - self.began:5.0f} s  {text}", flush=True)

    def chosen(self, among: Iterable[Forwarder]) -> list[Forwarder]:
        """Return the programs that are wanted and installed."""
        return [one for one in among if (not self.only or one.name in self.only) and one.installed()]

    def known(self) -> list[Run]:
        """Return every program with its cache and without, asked for all names once; scenarios share them."""
        if not self._known:
            queries = self.workshop.numbered("n", KNOWN)
            for one in self.chosen([LAST_RELEASE, *FORWARDERS]):
                for cached in (True, False) if one.caches else (False,):
                    run = Run(one, self.workshop, cached)
                    self.stack.enter_context(started([run]))
                    idle = run.tree().resident()
                    prime(run, queries)
                    self.results.memory[run.label] = Memory(idle, run.tree().resident())
                    self._known.append(run)
                    self.say(f"{run.label} knows {KNOWN:,} names")
            time.sleep(REST)
        return self._known

    def end_known(self) -> None:
        """Stop these programs: with their servers, they take more than a gigabyte."""
        self.stack.close()
        self._known.clear()


class Entry(NamedTuple):
    """A program and its questions in one scenario."""

    label: str
    run: Run
    demand: Demand
    expected: str = "NOERROR"


@contextmanager
def started(runs: Iterable[Run]) -> Iterator[None]:
    """Start programs, and stop them afterwards."""
    with ExitStack() as stack:
        for run in runs:
            run.start()
            stack.callback(run.stop)
        yield


def take_turns(bench: Bench, scenario: str, entries: Sequence[Entry]) -> None:
    """Measure every entry once per round."""
    by_label: dict[str, list[Entry]] = {}
    for entry in entries:
        by_label.setdefault(entry.label.replace(LAST_RELEASE.name, OURS.name), []).append(entry)
    turns = list(by_label.values())
    for number in range(bench.rounds):
        first = number % max(len(turns), 1)
        for entry in chain(*turns[first:], *turns[:first]):
            note(bench, scenario, entry, ask(entry.run, entry.demand, bench.seconds))


def note(bench: Bench, scenario: str, entry: Entry, load: Load) -> None:
    """Keep one measurement, and print it."""
    bench.results.loads.setdefault(scenario, {}).setdefault(entry.label, []).append(load)
    failed = load.failed(entry.expected)
    faults = f", {failed} of {load.sent} not answered as expected: {load.codes}" if failed else ""
    bench.say(f"{scenario:9} {entry.label:24} {load.cost:7.1f} µs {load.rate:9,.0f}/s{faults}")


def known(bench: Bench) -> None:
    """Scenario a: known names, as many as one machine uses, and as many as a network uses."""
    for count in (FEW, KNOWN):
        demand = Demand((bench.workshop.numbered("n", count),))
        runs = [run for run in bench.known() if run.cached or count == KNOWN]
        take_turns(bench, f"a {count:,}", [Entry(run.label, run, demand) for run in runs])


def real_traffic(bench: Bench) -> None:
    """Scenario t: cached names as clients really ask for them, beside dnsdist."""
    programs = bench.chosen([OURS, LAST_RELEASE, DNSDIST])
    runs = [Run(program, bench.workshop, cached=True) for program in programs]
    with started(runs):
        for scenario, traffic in TRAFFIC.items():
            demand = traffic.demand(bench.workshop)
            for run in runs * 2:
                ask(run, replace(demand, once=True), 30)
            take_turns(bench, scenario, [Entry(run.label, run, demand, traffic.expected) for run in runs])


def on_a_node(bench: Bench) -> None:
    """Scenario n: cached names of 110 clients, beside CoreDNS."""
    with ExitStack() as stack:
        programs = ("dnsproxy", "coredns") if COREDNS else ("dnsproxy",)
        nodes = {program: Node(program, stack.enter_context(Lab()), stack) for program in programs}
        for program in programs * bench.rounds:
            load = nodes[program].ask(bench.seconds)
            bench.results.loads.setdefault("n", {}).setdefault(f"{program}, cached", []).append(load)
            bench.say(f"n         {program:24} {load.cost:7.1f} µs {load.rate:9,.0f}/s")


def fresh(bench: Bench) -> None:
    """Scenario b: every answer brings new addresses into a set, of a new process each time."""
    queries, few = bench.workshop.numbered("f", FRESH), bench.workshop.numbered("n", FEW)
    for _ in range(bench.rounds):
        for one in bench.chosen([LAST_RELEASE, *FILLERS]):
            run = Run(one, bench.workshop)
            with started([run]):
                prime(run, few)
                demand = Demand((queries,), once=True)
                note(bench, "b", Entry(one.name, run, demand), ask(run, demand, bench.seconds))


def rotating(bench: Bench) -> None:
    """Scenario c: fifty names whose answers change every time."""
    demand = Demand((bench.workshop.numbered("p", POOLS),))
    programs = bench.chosen([LAST_RELEASE, *FILLERS])
    entries = [Entry(one.name, Run(one, bench.workshop, delay=0), demand) for one in programs]
    with started(entry.run for entry in entries):
        for entry in entries:
            ask(entry.run, demand, bench.seconds)  # every address of the pools has been seen
        take_turns(bench, "c", entries)


def denied(bench: Bench) -> None:
    """Scenario d: denied names."""
    names = [f"n{number}.denied.example" for number in range(KNOWN)]
    demand = Demand((bench.workshop.queries("denied", names),))
    runs = [run for run in bench.known() if run.forwarder in (OURS, LAST_RELEASE) and run.cached]
    take_turns(bench, "d", [Entry(run.label, run, demand, "NXDOMAIN") for run in runs])


def over_tcp(bench: Bench) -> None:
    """Scenario f: known names over TCP."""
    demand = Demand((bench.workshop.numbered("n", FEW),), tcp=True)
    take_turns(bench, "f", [Entry(run.label, run, demand) for run in bench.known() if run.cached])


def growing(bench: Bench) -> None:
    """Scenario g: more names, which ten endpoints ask for, and more patterns in the policy."""
    for one in bench.chosen([OURS]):
        names = [(f"{count:,} names", Run(one, bench.workshop, True, delay=0), count) for count in NAMES]
        _grow(bench, "g names", names)
        rules = [
            (f"{count:,} patterns", Run(one, bench.workshop, delay=0, patterns=count), FEW)
            for count in PATTERNS
        ]
        _grow(bench, "g patterns", rules)


def _grow(bench: Bench, scenario: str, sizes: Sequence[tuple[str, Run, int]]) -> None:
    with started(run for _, run, _ in sizes):
        entries = []
        for label, run, count in sizes:
            share = count // len(CLIENTS)
            files = tuple(bench.workshop.numbered("n", share, share * at) for at in range(len(CLIENTS)))
            prime(run, *files)
            bench.say(f"{label} are known")
            entries.append(Entry(label, run, Demand(files)))
        time.sleep(REST)
        take_turns(bench, scenario, entries)


def outstanding(bench: Bench) -> None:
    """Scenario h: many queries in flight to a slow server, without caches."""
    queries = (bench.workshop.numbered("n", FEW),)
    runs = [Run(one, bench.workshop, delay=SLOW) for one in bench.chosen(FORWARDERS)]
    with started(runs):
        for run in runs:
            ask(run, Demand(queries, outstanding=FEW, once=True), 30)
            for count in OUTSTANDING:
                entry = Entry(run.label, run, Demand(queries, outstanding=count))
                note(bench, f"h {count:,}", entry, ask(run, entry.demand, max(bench.seconds, 5 * SLOW / 1e3)))


def waiting(bench: Bench) -> None:
    """Scenario l: latency for known names at a steady pace, and that of NSD itself."""
    runs = bench.known()
    places = {"NSD": (runs[0].world, UPSTREAM), **{run.label: (run.world, PORT) for run in runs}}
    names = [f"n{number}.{DOMAIN}" for number in range(int(PACE * max(bench.seconds, 2.0)))]
    for _ in range(bench.rounds):
        for label, delays in zip(places, paced(list(places.values()), names, PACE), strict=True):
            bench.results.delays.setdefault(label, []).append(delays)
            missing = f", {delays.missing} not answered" if delays.missing else ""
            bench.say(f"l         {label:24} p50 {delays.p50:.3f} ms, p99 {delays.p99:.3f} ms{missing}")


def restarting(bench: Bench) -> None:
    """Scenario s: the time without answers when the proxy is stopped and started again."""
    runs = [Run(one, bench.workshop, cached=True) for one in bench.chosen([OURS, LAST_RELEASE])]
    with started(runs):
        for run in runs:
            prime(run, bench.workshop.numbered("n", FEW))
        time.sleep(REST)
        for run in runs * bench.rounds:
            restart = _restart(run)
            bench.results.restarts.setdefault(run.label, []).append(restart)
            bench.say(
                f"s         {run.label:24} {restart.gap:.2f} s without answers, {restart.cpu:.2f} s of CPU"
            )
            time.sleep(1)  # The work that follows a start must not slow down the next one.


def _restart(run: Run) -> Restart:
    with run.world.namespace.call(partial(connected, PORT)) as sock:
        began = time.monotonic()
        run.process.send_signal(signal.SIGTERM)
        run.process.wait()
        run.launch()
        _first_answer(sock)
        return Restart(time.monotonic() - began, run.tree().cpu())


def _first_answer(sock: socket.socket) -> None:
    sock.settimeout(0.005)
    while True:
        try:
            sock.send(query(0, f"n0.{DOMAIN}"))
            sock.recv(512)
        except (TimeoutError, ConnectionRefusedError):
            time.sleep(0.005)
        else:
            return


SHARED = "alfd"  # the scenarios with `Bench.known`
SCENARIOS: dict[str, Callable[[Bench], None]] = {
    "a": known,
    "l": waiting,
    "f": over_tcp,
    "d": denied,
    "t": real_traffic,
    "n": on_a_node,
    "b": fresh,
    "c": rotating,
    "g": growing,
    "h": outstanding,
    "s": restarting,
}
