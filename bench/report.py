"""What was measured, as tables and a chart, and whether the promised ratios hold.

A ratio is taken within each round, and the median of these counts: a disturbance hits both sides.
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
from forwarders import FILLERS, FORWARDERS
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


@dataclass(frozen=True)
class Check:
    """One promise: a value that may be at most `limit`."""

    text: str
    value: float
    limit: float

    @property
    def holds(self) -> bool:
        """Tell whether it is kept."""
        return self.value <= self.limit

    def __str__(self) -> str:
        return f"{'pass' if self.holds else 'FAIL'}  {self.value:8.2f}  at most {self.limit:<6g} {self.text}"


def publish(bench: Bench, file: Path, document: Path | None) -> int:
    """Print tables and checks, write the JSON file, the document and its chart; return the exit code."""
    results, about = bench.results, _about(bench)
    found = [check for check in checks(results) if check is not None]
    text = "\n".join([*about, "", *tables(results)]).rstrip()
    print("", text, "", *found, sep="\n")
    file.parent.mkdir(parents=True, exist_ok=True)
    promises = [{**asdict(check), "holds": check.holds} for check in found]
    file.write_text(json.dumps({"about": about, "results": asdict(results), "checks": promises}, indent=1))
    if document is not None:
        page.fill(document, "queries", text)
        page.fill(document, "limits", _missed_limits(found))
        bars = [(one.title, _middle(results, ALL, f"{one.name}, cached"), _middle(results, ALL, one.name))
                for one in FORWARDERS]  # fmt: skip
        document.with_suffix(".svg").write_text(chart.draw(bars))
    return 0 if all(check.holds for check in found) else 1


def _missed_limits(found: Sequence[Check]) -> str:
    missed = [check for check in found if not check.holds]
    rows = [[check.text, f"{check.value:.3g}", f"{check.limit:g}"] for check in missed]
    summary = f"This run kept {len(found) - len(missed)} of the {len(found)} limits in `bench/report.py`."
    return "\n".join([summary, "", *page.table(["missed", "measured", "limit"], rows)])


# --- the promises


def checks(results: Results) -> list[Check | None]:
    """Return the promises; None where something was not measured."""
    ours = "dnsproxy, cached"
    return [
        *(
            _ratio(results, scenario, ours, f"{other}, cached", limit)
            for scenario in (FEW, ALL)
            for other, limit in (("dnsdist", 1.25), ("smartdns", 1.0), ("dnsmasq", 1.0), ("unbound", 1.0))
        ),
        *(_ratio(results, name, ours, "dnsdist, cached", traffic.aim) for name, traffic in TRAFFIC.items()),
        *(_ratio(results, *case, limit=1.5) for case in BESIDE_SMARTDNS.values()),
        *(_growth(results, scenario) for scenario in ("g names", "g patterns")),
        _latency(results, ours, "NSD", 0.05),
        *_sizes(results, ours),
        *_losses(results),
    ]


def _ratio(results: Results, scenario: str, ours: str, other: str, limit: float) -> Check | None:
    loads = results.loads.get(scenario, {})
    if ours not in loads or other not in loads:
        return None
    ratios = [one.cost / two.cost for one, two in zip(loads[ours], loads[other], strict=True)]
    return Check(
        f"scenario {scenario}: CPU per query of {ours}, as a multiple of {other}", median(ratios), limit
    )


def _growth(results: Results, scenario: str) -> Check | None:
    costs = [_cost(loads) for loads in results.loads.get(scenario, {}).values()]
    text = f"scenario {scenario}: the highest CPU per query, as a multiple of the lowest"
    return Check(text, max(costs) / min(costs), 1.15) if costs else None


def _latency(results: Results, ours: str, other: str, limit: float) -> Check | None:
    if ours not in results.delays or other not in results.delays:
        return None
    return Check(
        "scenario l: ms of median latency that a cached answer adds", _added(results, ours, other)[0], limit
    )


def _sizes(results: Results, ours: str) -> Iterable[Check]:
    if memory := results.memory.get(ours):
        yield Check("MB after the start", memory.idle, 70)
        yield Check("MB at 20,000 names", memory.known, 100)
    if results.restarts:
        yield Check(
            "scenario s: seconds of CPU until the first answer",
            median(each.cpu for each in results.restarts),
            0.4,
        )
        yield Check("scenario s: seconds without answers", median(each.gap for each in results.restarts), 0.5)


def _losses(results: Results) -> Iterable[Check]:
    """Every query of ours is answered, and as expected."""
    for scenario, by_label in results.loads.items():
        expected = "NXDOMAIN" if scenario == "d" else "NOERROR"
        if scenario in TRAFFIC:
            expected = TRAFFIC[scenario].expected
        ours = [
            loads for label, loads in by_label.items() if label.startswith("dnsproxy") or scenario[0] in "dg"
        ]
        lost = sum(load.failed(expected) for loads in ours for load in loads)
        if lost:
            yield Check(f"scenario {scenario}: queries that dnsproxy lost or failed", lost, 0)


# --- the tables


def _cost(loads: Sequence[Load]) -> float:
    return median(load.cost for load in loads)


def _middle(results: Results, scenario: str, label: str) -> float | None:
    loads = results.loads.get(scenario, {}).get(label)
    return _cost(loads) if loads else None


def _added(results: Results, label: str, other: str = "NSD") -> tuple[float, float]:
    """Return the milliseconds (p50, p99) that a program takes more than another one."""
    pairs = list(zip(results.delays[label], results.delays[other], strict=True))
    return median(one.p50 - two.p50 for one, two in pairs), median(one.p99 - two.p99 for one, two in pairs)


def tables(results: Results) -> list[str]:
    """Return the lines of all tables for which something was measured."""
    return [
        *_real_traffic(results),
        *_known(results),
        *_with_sets(results),
        *_beside_smartdns(results),
        *_ours(results),
        *_in_flight(results),
    ]


def _real_traffic(results: Results) -> list[str]:
    cases = [(name, traffic.title, "dnsdist", traffic.expected) for name, traffic in TRAFFIC.items()]
    rows = []
    for scenario, title, peer, expected in (*cases, ("n", "a node with 110 clients", "CoreDNS", "NOERROR")):
        if loads := results.loads.get(scenario):
            labels = "dnsproxy, cached", f"{peer.lower()}, cached"
            ours, theirs = (_spread(loads.get(label), expected) for label in labels)
            ratio = _ratio(results, scenario, *labels, limit=0)
            rows.append([title, ours, peer, theirs, f"{ratio.value:.2f}" if ratio else ""])
    return page.table(["cached names, CPU µs per query", "dnsproxy", "beside", "its cost", "ratio"], rows)


def _known(results: Results) -> list[str]:
    costs = ["known names, CPU µs per query", "1,000 names", "20,000 names", "over TCP"]
    head = [*costs, "p50 ms added", "p99 ms added", "MB idle", "MB at 20,000 names"]
    rows = []
    for one in FORWARDERS:
        for label, title in ((f"{one.name}, cached", f"{one.title}, from its cache"), (one.name, one.title)):
            costs = [_spread(results.loads.get(scenario, {}).get(label)) for scenario in (FEW, ALL, "f")]
            delays = (
                [f"{each:.3f}" for each in _added(results, label)] if label in results.delays else ["", ""]
            )
            sizes = [f"{each:.0f}" for each in results.memory.get(label, ())] or ["", ""]
            if any(costs) or any(delays):
                rows.append([title, *costs, *delays, *sizes])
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
    ratios = {title: _ratio(results, *case, limit=0) for title, case in BESIDE_SMARTDNS.items()}
    sentences = [
        f"{title} takes {ratio.value:.2f} times the CPU of SmartDNS."
        for title, ratio in ratios.items()
        if ratio
    ]
    return [*sentences, ""] if sentences else []


def _ours(results: Results) -> list[str]:
    rows = [
        [
            scenario[2:],
            label,
            _spread(loads),
            f"{_cost(loads) / _cost(next(iter(by_label.values()))):.2f}",
        ]
        for scenario, by_label in results.loads.items()
        if scenario[0] in "dg"
        for label, loads in by_label.items()
    ]
    restarts = results.restarts
    if restarts:
        gap, cpu = median(each.gap for each in restarts), median(each.cpu for each in restarts)
        line = (
            f"A restart leaves {gap:.2f} s without answers, and takes {cpu:.2f} s of CPU until the first one."
        )
        return [*page.table(["dnsproxy", "", "CPU µs per query", "to the first"], rows), line, ""]
    return page.table(["dnsproxy", "", "CPU µs per query", "to the first"], rows)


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
    failed = sum(min(load.failed(expected), load.failed("NXDOMAIN")) for load in loads)
    mark = f", {failed:,} of {sum(load.sent for load in loads):,} failed" if failed else ""
    return f"{median(costs):.1f} ({min(costs):.1f}-{max(costs):.1f}{mark})"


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
