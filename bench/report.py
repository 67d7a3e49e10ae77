"""What was measured, as tables and a chart.

A ratio on the page divides the medians that its tables show, so that a reader can check the result.
"""

from __future__ import annotations

import json
import platform
import re
import subprocess
from dataclasses import asdict
from datetime import UTC, datetime
from importlib.metadata import version
from os import cpu_count
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

import chart
import goals
import page
import parts
from forwarders import FILLERS, FLOOR, FORWARDERS, PYTHON_FLOOR
from goals import ALL, BESIDE_SMARTDNS, CACHED, FEW, expected_codes
from load import median_cost
from node import COREDNS
from traffic import TRAFFIC

if TYPE_CHECKING:
    from collections.abc import Sequence

    from load import Load
    from scenarios import Bench, Results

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

NOISE = 0.03  # milliseconds of latency that cannot be told from none


def publish(bench: Bench, file: Path, document: Path | None) -> int:
    """Print the results, write them to the JSON file, the document and its chart; return the exit code."""
    results, about = bench.results, _about(bench)
    aims, checks = goals.aims(results), goals.checks(results)
    text = "\n".join([*about, "", *tables(results)]).rstrip()
    print("", text, "", *aims, "", *checks, sep="\n")
    file.parent.mkdir(parents=True, exist_ok=True)
    figures = {"aims": list(map(asdict, aims)), "checks": list(map(asdict, checks))}
    file.write_text(json.dumps({"about": about, "results": asdict(results), **figures}, indent=1))
    if document is not None:
        page.fill(document, "queries", text)
        # The manual shows the chart, so it has to lie in docs/, which the package ships.
        beside = parts.MANUAL if document.resolve() == parts.ALL_FIGURES else document
        beside.with_suffix(".svg").write_text(chart.draw(_bars(results)))
    return 1 if any(check.fails for check in checks) else 0


def _bars(results: Results) -> list[tuple[str, float | None, float | None]]:
    """Return the costs for the chart. The manual shows it too, where nothing would explain the floors."""
    bars = []
    for one in FORWARDERS:
        if one not in (FLOOR, PYTHON_FLOOR):
            cached, forwarded = _middle(results, ALL, f"{one.name}, cached"), _middle(results, ALL, one.name)
            bars.append((one.title, cached, forwarded))
    return bars


# --- the tables


def _middle(results: Results, scenario: str, label: str) -> float | None:
    loads = results.loads.get(scenario, {}).get(label)
    return median_cost(loads) if loads else None


def _added_median(results: Results, label: str) -> str:
    """Return the latency that a program adds, as text."""
    if label not in results.delays:
        return ""
    added = results.added_latency(label)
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
        loads, expected = results.loads.get(scenario, {}), expected_codes(scenario)
        ours = _spread(loads.get(CACHED), expected)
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
    lines = []
    if denied := results.loads.get("d", {}).get(CACHED):
        lines.append(f"- A denied name takes {_spread(denied, 'NXDOMAIN')} µs.")
    for kind, query in ("names", "cached query"), ("patterns", "forwarded query"):
        if sizes := results.loads.get(f"g {kind}"):
            # This scenario has another server than the tables, so its times would seem to contradict them.
            few, many = sizes
            ratio = median_cost(sizes[many]) / median_cost(sizes[few])
            lines.append(f"- A {query} takes {ratio:.1f} times as much CPU with {many} as with {few}.")
    if restarts := results.restarts.get(CACHED):
        gap = median(each.gap for each in restarts)
        cpu = median(each.cpu for each in restarts)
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
