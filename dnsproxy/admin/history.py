"""The numbers of the last 24 hours, for the charts of the page: one sample a minute, in memory."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from dnsproxy.admin.state import TEXT_COST, Row, State, Steps, Time, in_steps

PERIOD: Final = 60.0
SAMPLES: Final = 1_440


@dataclass
class SampleRow(Row):
    """The minute before `time`. `queries`, `denied` and `held` are rates a second, `cached` is a percentage.

    `latency` is an upper bound, in milliseconds, of the wait for a server in 95 % of the answers.
    """

    time: Time | None
    queries: float
    denied: float
    held: float
    cached: float | None
    latency: float | None
    elements: int


def samples(state: State) -> Steps:
    """List the samples, the oldest first."""
    return in_steps((TEXT_COST, [sample]) for sample in list(state.history))


async def record(state: State) -> None:
    """Take samples until cancelled."""
    exchange = state.exchange
    while True:
        began, counts, waits = state.clock(), Counter(exchange.counts), list(exchange.upstream_seconds.counts)
        await asyncio.sleep(PERIOD)
        waits = [now - then for now, then in zip(exchange.upstream_seconds.counts, waits, strict=True)]
        state.history.append(_sample(state, state.clock() - began, Counter(exchange.counts) - counts, waits))
        del state.history[:-SAMPLES]
        exchange.clients.make_room()


def _sample(state: State, seconds: float, counts: Counter[str], waits: list[int]) -> SampleRow:
    hits = counts["hits"] + counts["stale"]
    lookups = hits + counts["misses"]
    # Answers from the cache are a bucket of their own, before those of the histogram.
    bounds, answers = (0.0, *state.exchange.upstream_seconds.bounds), list(accumulate((hits, *waits)))
    bucket = min(bisect_left(answers, 0.95 * answers[-1]), len(bounds) - 1)
    return SampleRow(
        time=state.time(state.clock()),
        queries=round(counts["queries"] / seconds, 3),
        denied=round(counts["denied"] / seconds, 3),
        held=round(counts["held"] / seconds, 3),
        cached=round(100 * hits / lookups, 1) if lookups else None,
        latency=1000 * bounds[bucket] if answers[-1] else None,
        elements=state.manager.status()["applied"],
    )
