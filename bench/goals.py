"""Judges the figures for queries, by aims and by checks.

An *aim* is a figure that we would like to reach. A miss is printed and fails nothing, since a slow machine
misses an absolute time with sound code too.

A *check* fails the run. It compares this checkout with the last release, which was measured on the same
machine in the same rounds. A ratio is taken within each round, because a disturbance then hits both sides.
The only other check is that no query is lost.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING

from forwarders import LAST_RELEASE, OURS
from load import median_cost
from traffic import TRAFFIC

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from scenarios import Results

FEW, ALL = "a 1,000", "a 20,000"
CACHED = f"{OURS.name}, cached"
BESIDE_SMARTDNS = {  # title -> the scenario, our label and theirs
    "A forwarded query": (ALL, OURS.name, "smartdns"),
    "A first-seen name": ("b", OURS.name, "smartdns-nft"),
}
# The speed of a virtual machine varies even within a round, so only this ratio counts as a step back.
TOLERANCE = 1.5
_RELEASE_LABELS = {OURS.name: LAST_RELEASE.name, CACHED: f"{LAST_RELEASE.name}, cached"}


@dataclass(frozen=True)
class Aim:
    """A figure, and the most that we would like it to be."""

    text: str
    value: float
    aim: float

    def __str__(self) -> str:
        outcome = "met " if self.value <= self.aim else "miss"
        return f"{outcome}  {self.value:8.2f}  aim {self.aim:<8g} {self.text}"


@dataclass(frozen=True)
class Check:
    """A figure, and the limit above which the run fails."""

    text: str
    value: float
    limit: float

    @property
    def fails(self) -> bool:
        """Tell whether the figure is above its limit."""
        return self.value > self.limit

    def __str__(self) -> str:
        outcome = "FAIL" if self.fails else "pass"
        return f"{outcome}  {self.value:8.2f}  limit {self.limit:<6g} {self.text}"


def aims(results: Results) -> list[Aim]:
    """Return the figures that have an aim, as far as they were measured."""
    return [*_beside_peers(results), *_growth(results), *_absolute_figures(results)]


def checks(results: Results) -> list[Check]:
    """Return the checks for which something was measured."""
    found = list(_losses(results))
    for label, release_label in _RELEASE_LABELS.items():
        ours, released = _figures(results, label), _figures(results, release_label)
        for figure, rounds in ours.items():
            if figure in released:
                text = f"{label}: {figure}, as a multiple of {LAST_RELEASE.title}"
                found.append(Check(text, _ratio(rounds, released[figure]), TOLERANCE))
    return found


def expected_codes(scenario: str) -> str:
    """Return the response codes of a scenario's right answers, separated by blanks."""
    if scenario in TRAFFIC:
        return TRAFFIC[scenario].expected
    return "NXDOMAIN" if scenario == "d" else "NOERROR"


def _ratio(ours: Sequence[float], theirs: Sequence[float]) -> float:
    return median(one / other for one, other in zip(ours, theirs, strict=True))


def _costs(results: Results, scenario: str, label: str) -> list[float]:
    return [load.cost for load in results.loads.get(scenario, {}).get(label, ())]


def _figures(results: Results, label: str) -> dict[str, list[float]]:
    """Return all that was measured of one program, with a value for each round."""
    figures = {f"CPU in scenario {scenario}": _costs(results, scenario, label) for scenario in results.loads}
    figures["latency"] = [delays.p50 for delays in results.delays.get(label, ())]
    restarts = results.restarts.get(label, ())
    figures["CPU of a restart"] = [restart.cpu for restart in restarts]
    figures["time without answers at a restart"] = [restart.gap for restart in restarts]
    if memory := results.memory.get(label):
        figures["memory after the start"] = [memory.idle]
        figures["memory at 20,000 names"] = [memory.known]
    return {figure: rounds for figure, rounds in figures.items() if rounds}


def _losses(results: Results) -> Iterator[Check]:
    for scenario, by_label in results.loads.items():
        # In scenario g, only dnsproxy runs, and the labels name its sizes.
        labels = by_label if scenario.startswith("g") else (OURS.name, CACHED)
        loads = [load for label in labels for load in by_label.get(label, ())]
        lost = sum(load.failed(expected_codes(scenario)) for load in loads)
        if lost:
            yield Check(f"queries that dnsproxy lost or failed in scenario {scenario}", lost, limit=0)
    paced = (delays for label in (OURS.name, CACHED) for delays in results.delays.get(label, ()))
    if lost := sum(delays.missing for delays in paced):
        yield Check("queries that dnsproxy lost at a steady pace", lost, limit=0)


def _beside_peers(results: Results) -> Iterator[Aim]:
    cases = []  # the words, the scenario, our label, theirs, and the aim
    for scenario, count in ((FEW, "1,000"), (ALL, "20,000")):
        for peer, aim in (("dnsdist", 1.25), ("SmartDNS", 1.0), ("dnsmasq", 1.0), ("Unbound", 1.0)):
            text = f"CPU for one of {count} cached names, as a multiple of {peer}"
            cases.append((text, scenario, CACHED, f"{peer.lower()}, cached", aim))
    for scenario, traffic in TRAFFIC.items():
        text = f"CPU for a cached name ({traffic.title}), as a multiple of dnsdist"
        cases.append((text, scenario, CACHED, "dnsdist, cached", traffic.aim))
    for title, case in BESIDE_SMARTDNS.items():
        cases.append((f"CPU for {title.lower()}, as a multiple of SmartDNS", *case, 1.5))

    for text, scenario, our_label, their_label, aim in cases:
        ours, theirs = _costs(results, scenario, our_label), _costs(results, scenario, their_label)
        if ours and theirs:
            yield Aim(text, _ratio(ours, theirs), aim)


def _growth(results: Results) -> Iterator[Aim]:
    for kind in ("names", "patterns"):
        if sizes := results.loads.get(f"g {kind}"):
            text = f"CPU for a query with few or many {kind}: the highest, as a multiple of the lowest"
            medians = [median_cost(loads) for loads in sizes.values()]
            yield Aim(text, max(medians) / min(medians), 1.15)


def _absolute_figures(results: Results) -> Iterator[Aim]:
    if CACHED in results.delays:
        yield Aim("ms of median latency that a cached answer adds", results.added_latency(CACHED), 0.05)
    if memory := results.memory.get(CACHED):
        yield Aim("MB after the start", memory.idle, 70)
        yield Aim("MB at 20,000 names", memory.known, 100)
    if restarts := results.restarts.get(CACHED):
        cpu, gap = median(each.cpu for each in restarts), median(each.gap for each in restarts)
        yield Aim("seconds of CPU from a restart to the first answer", cpu, 0.4)
        yield Aim("seconds without answers at a restart", gap, 0.5)
