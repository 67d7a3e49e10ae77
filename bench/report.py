"""What was measured, as tables and a chart, and how it compares with our aims.

For an aim, a ratio is taken within each round, because a disturbance then hits both sides. The page instead
divides the medians that its tables show, so that a reader can check the result.
"""

from __future__ import annotations

import json
import platform
import re
import subprocess
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from importlib.metadata import version
from os import cpu_count
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

import chart
import page
import parts
from forwarders import FILLERS, FLOOR, FORWARDERS, PYTHON_FLOOR
from node import COREDNS
from traffic import TRAFFIC

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from load import Load
    from scenarios import Bench, Results

FEW, ALL = "a 1,000", "a 20,000"
BESIDE_SMARTDNS = {  # title -> the scenario, our label and theirs
    "A forwarded query": (ALL, "dnsproxy", "smartdns"),
    "A first-seen name": ("b", "dnsproxy", "smartdns-nft"),
}
_VERSIONS = {
    "nsd": ["nsd", "-v"],
    "dnsperf": ["dnsperf", "-h"],
    "nft": ["nft", "--version"],
    "dnsdist": ["dnsdist", "--version"],
    "smartdns": ["smartdns", "-v"],
    "dnsmasq": ["dnsmasq", "--version"],
    "unbound": ["unbound", "-V"],
    "coredns": [COREDNS or "coredns", "-version"],
}


# The speed of a virtual machine varies, so a figure may be this much worse before it counts as a step back.
TOLERANCE = 1.5
FLOOR_AT_RELEASE = 16.5  # µs for a query of the Python floor, in the run that had a release's best times
NOISE = 0.03  # milliseconds of latency that cannot be told from none


@dataclass(frozen=True)
class Check:
    """A figure and its aim.

    `released` is the figure of a release, where that may be above the aim. With None, a miss is only listed.
    """

    text: str
    value: float
    aim: float
    released: float | None = 0

    @property
    def reached(self) -> bool:
        """Tell whether the figure meets its aim."""
        return self.value <= self.aim

    @property
    def fails(self) -> bool:
        """Tell whether the figure is a clear step back. With an aim of 0, anything above is."""
        return self.released is not None and self.value > TOLERANCE * max(self.aim, self.released)

    def __str__(self) -> str:
        if self.fails:
            outcome = "FAIL"
        elif self.reached:
            outcome = "pass"
        else:
            outcome = "miss"
        return f"{outcome}  {self.value:8.2f}  aim {self.aim:<6g} {self.text}"


def publish(bench: Bench, file: Path, document: Path | None) -> int:
    """Print tables and checks, write the JSON file, the document and its chart; return the exit code."""
    results, about = bench.results, _about(bench)
    found = checks(results)
    text = "\n".join([*about, "", *tables(results)]).rstrip()
    print("", text, "", *found, sep="\n")
    file.parent.mkdir(parents=True, exist_ok=True)
    aims = [{**asdict(check), "reached": check.reached, "fails": check.fails} for check in found]
    file.write_text(json.dumps({"about": about, "results": asdict(results), "checks": aims}, indent=1))
    if document is not None:
        page.fill(document, "queries", text)
        # The manual shows the chart, so it has to lie in docs/, which the package ships.
        beside = parts.MANUAL if document.resolve() == parts.ALL_FIGURES else document
        beside.with_suffix(".svg").write_text(chart.draw(_bars(results)))
    return 1 if any(check.fails for check in found) else 0


def _bars(results: Results) -> list[tuple[str, float | None, float | None]]:
    """Return the costs for the chart. The manual shows it too, where nothing would explain the floors."""
    bars = []
    for one in FORWARDERS:
        if one not in (FLOOR, PYTHON_FLOOR):
            cached, forwarded = _middle(results, ALL, f"{one.name}, cached"), _middle(results, ALL, one.name)
            bars.append((one.title, cached, forwarded))
    return bars


# --- the aims


def checks(results: Results) -> list[Check]:
    """Return the figures that have an aim, as far as they were measured."""
    ours = "dnsproxy, cached"
    return [
        *_comparisons(results, ours),
        *_growth(results),
        *_latency(results, ours),
        *_sizes(results, ours),
        *_losses(results),
    ]


def _comparisons(results: Results, ours: str) -> Iterable[Check]:
    cases = []  # the words, the scenario, our label, theirs, and the aim
    for scenario, count in ((FEW, "1,000"), (ALL, "20,000")):
        for peer, aim in (("dnsdist", 1.25), ("SmartDNS", 1.0), ("dnsmasq", 1.0), ("Unbound", 1.0)):
            text = f"CPU for one of {count} cached names, as a multiple of {peer}"
            cases.append((text, scenario, ours, f"{peer.lower()}, cached", aim))
    for scenario, traffic in TRAFFIC.items():
        text = f"CPU for a cached name ({traffic.title}), as a multiple of dnsdist"
        cases.append((text, scenario, ours, "dnsdist, cached", traffic.aim))
    for title, case in BESIDE_SMARTDNS.items():
        cases.append((f"CPU for {title.lower()}, as a multiple of SmartDNS", *case, 1.5))

    for text, scenario, our_label, their_label, aim in cases:
        ratio = _ratio(results, scenario, our_label, their_label)
        if ratio is not None:
            yield Check(text, ratio, aim)


def _ratio(results: Results, scenario: str, ours: str, other: str) -> float | None:
    loads = results.loads.get(scenario, {})
    if ours not in loads or other not in loads:
        return None
    return median(one.cost / two.cost for one, two in zip(loads[ours], loads[other], strict=True))


def _growth(results: Results) -> Iterable[Check]:
    for kind in ("names", "patterns"):
        sizes = results.loads.get(f"g {kind}", {}).values()
        if not sizes:
            continue
        text = f"CPU for a query with few or many {kind}: the highest, as a multiple of the lowest"
        medians = [_cost(loads) for loads in sizes]
        yield Check(text, max(medians) / min(medians), 1.15)


def _on_this_machine(results: Results, time: float) -> float | None:
    """Return what a time of a release would be here, judged by the Python floor; None without that floor."""
    floor = _middle(results, ALL, "python-floor")
    return None if floor is None else time * floor / FLOOR_AT_RELEASE


def _latency(results: Results, ours: str) -> Iterable[Check]:
    if ours in results.delays and "NSD" in results.delays:
        released = _on_this_machine(results, 0.11)
        yield Check("ms of median latency that a cached answer adds", _added(results, ours), 0.05, released)


def _sizes(results: Results, ours: str) -> Iterable[Check]:
    if memory := results.memory.get(ours):
        yield Check("MB after the start", memory.idle, 70)
        yield Check("MB at 20,000 names", memory.known, 100)
    if results.restarts:
        cpu = median(each.cpu for each in results.restarts)
        yield Check(
            "seconds of CPU from a restart to the first answer", cpu, 0.4, _on_this_machine(results, 0.47)
        )
        gap = median(each.gap for each in results.restarts)
        yield Check("seconds without answers at a restart", gap, 0.5, _on_this_machine(results, 0.49))


def _expected_codes(scenario: str) -> str:
    if scenario in TRAFFIC:
        return TRAFFIC[scenario].expected
    return "NXDOMAIN" if scenario == "d" else "NOERROR"


def _losses(results: Results) -> Iterable[Check]:
    """Every query of ours is answered, and as expected."""
    for scenario, by_label in results.loads.items():
        expected = _expected_codes(scenario)
        ours = [
            loads for label, loads in by_label.items() if label.startswith("dnsproxy") or scenario[0] in "dg"
        ]
        lost = sum(load.failed(expected) for loads in ours for load in loads)
        if lost:
            yield Check(f"queries that dnsproxy lost or failed in scenario {scenario}", lost, 0)


# --- the tables


def _cost(loads: Sequence[Load]) -> float:
    return median(load.cost for load in loads)


def _middle(results: Results, scenario: str, label: str) -> float | None:
    loads = results.loads.get(scenario, {}).get(label)
    return _cost(loads) if loads else None


def _added(results: Results, label: str) -> float:
    """Return the milliseconds by which a program's median latency is above that of the server alone."""
    pairs = zip(results.delays[label], results.delays["NSD"], strict=True)
    return median(one.p50 - two.p50 for one, two in pairs)


def _added_median(results: Results, label: str) -> str:
    """Return the latency that a program adds, as text."""
    if label not in results.delays:
        return ""
    added = _added(results, label)
    return f"{added:.2f}" if added >= NOISE else f"under {NOISE:g}"


def tables(results: Results) -> list[str]:
    """Return the lines of all tables for which something was measured."""
    return [
        *_known(results),
        *_real_traffic(results),
        *_with_sets(results),
        *_beside_smartdns(results),
        *_ours(results),
        *_in_flight(results),
    ]


def _real_traffic(results: Results) -> list[str]:
    # Plain queries are left out, since the table of known names has nearly the same case.
    cases = [(name, traffic.title, "dnsdist") for name, traffic in TRAFFIC.items() if name != "t plain"]
    rows = []
    for scenario, title, peer in (*cases, ("n", "a node with 110 clients", "CoreDNS")):
        loads, expected = results.loads.get(scenario, {}), _expected_codes(scenario)
        ours = _spread(loads.get("dnsproxy, cached"), expected)
        theirs = _spread(loads.get(f"{peer.lower()}, cached"), expected)
        if ours:
            rows.append([title, ours, f"{peer}: {theirs}" if theirs else ""])
    return page.table(["other cached queries, CPU µs per query", "dnsproxy", "another program"], rows)


def _known(results: Results) -> list[str]:
    costs = ["known names, CPU µs per query", "1,000 names", "20,000 names", "over TCP"]
    head = [*costs, "median ms added", "MB idle", "MB at 20,000 names"]
    rows = []
    for one in FORWARDERS:
        for label, title in ((f"{one.name}, cached", f"{one.title}, from its cache"), (one.name, one.title)):
            costs = [_spread(results.loads.get(scenario, {}).get(label)) for scenario in (FEW, ALL, "f")]
            delay = _added_median(results, label)
            sizes = [f"{each:.0f}" for each in results.memory.get(label, ())] or ["", ""]
            if any(costs) or delay:
                rows.append([title, *costs, delay, *sizes])
    return page.table(head, rows)


def _with_sets(results: Results) -> list[str]:
    head = ["new addresses in nftables sets, CPU µs per query", "first-seen names", "rotating addresses",
            "an answer leaves after"]  # fmt: skip
    rows = [
        [one.title, *(_spread(results.loads.get(scenario, {}).get(one.name)) for scenario in "bc"), one.sets]
        for one in FILLERS
    ]
    return page.table(head, [row for row in rows if row[1] or row[2]])


def _beside_smartdns(results: Results) -> list[str]:
    sentences = []
    for title, (scenario, our_label, their_label) in BESIDE_SMARTDNS.items():
        ours, theirs = _middle(results, scenario, our_label), _middle(results, scenario, their_label)
        if ours and theirs:
            ratio = round(ours, 1) / round(theirs, 1)  # as the tables show them
            sentences.append(f"{title} takes {ratio:.1f} times the CPU of SmartDNS.")
    return [*sentences, ""] if sentences else []


def _ours(results: Results) -> list[str]:
    denied = results.loads.get("d", {}).values()
    lines = [f"- A denied name takes {_spread(loads, 'NXDOMAIN')} µs." for loads in denied]
    for kind, query in ("names", "cached query"), ("patterns", "forwarded query"):
        if sizes := results.loads.get(f"g {kind}"):
            # This scenario has another server than the tables, so its times would seem to contradict them.
            few, many = sizes
            ratio = _cost(sizes[many]) / _cost(sizes[few])
            lines.append(f"- A {query} takes {ratio:.1f} times as much CPU with {many} as with {few}.")
    if results.restarts:
        gap = median(each.gap for each in results.restarts)
        cpu = median(each.cpu for each in results.restarts)
        lines.append(
            f"- With 1,000 learned names, a restart leaves {gap:.2f} s without answers, "
            f"and takes {cpu:.2f} s of CPU until then."
        )
    return [*lines, ""] if lines else []


def _in_flight(results: Results) -> list[str]:
    kinds = [scenario for scenario in results.loads if scenario.startswith("h ")]
    rows = [
        [one.title, *(_lost(results.loads[kind][one.name]) for kind in kinds)]
        for one in FORWARDERS
        if kinds and one.name in results.loads[kinds[0]]
    ]
    return page.table(
        ["queries lost or failed, in flight:", *(kind.removeprefix("h ") for kind in kinds)], rows
    )


def _spread(loads: Sequence[Load] | None, expected: str = "NOERROR") -> str:
    """Return the median cost, the lowest and the highest one, and the number of queries that failed."""
    if not loads:
        return ""
    costs = [load.cost for load in loads]
    return f"{median(costs):.1f} ({min(costs):.1f}-{max(costs):.1f}{_failures(loads, expected)})"


def _failures(loads: Sequence[Load], expected: str) -> str:
    failed = sum(load.failed(expected) for load in loads)
    return f", {failed:,} of {sum(load.sent for load in loads):,} failed" if failed else ""


def _lost(loads: Sequence[Load]) -> str:
    return f"{sum(load.failed() for load in loads):,} of {sum(load.sent for load in loads):,}"


# --- where and with what


def _about(bench: Bench) -> list[str]:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    missing = [one.title for one in (*FORWARDERS, *FILLERS) if not one.installed()]
    machine = f"{cpu_count()} CPUs ({model[1] if model else platform.machine()}), Linux {platform.release()}"
    ours = f"dnsproxy {version('dnsproxy')}, Python {platform.python_version()}"
    lines = [
        f"{datetime.now(UTC):%Y-%m-%d}, {machine}, {ours}; {bench.rounds} rounds of {bench.seconds:g} s.",
        "; ".join(filter(None, map(_version, _VERSIONS))) + ".",
    ]
    return [*lines, f"Not installed, so left out: {', '.join(missing)}."] if missing else lines


def _version(program: str) -> str:
    """Return the name of a program with its version, as it says it itself; nothing if it is not there."""
    try:
        done = subprocess.run(_VERSIONS[program], capture_output=True, text=True, timeout=5, check=False)
    except OSError:
        return ""
    found = re.search(r"\d+(\.\d+)+|(?<=smartdns )\S+", done.stdout + done.stderr)
    return f"{program} {found[0]}" if found else ""
