"""The last 24 hours, for the dashboard: one sample a minute, the totals, and the most frequent names.

The state on disk has one value for each hour, so that a write costs an hour's data and not a day's. The keys
are reused in turn.
"""

from __future__ import annotations

import asyncio
import json
from bisect import bisect_left
from collections import Counter
from dataclasses import astuple, dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from dnsproxy.admin.state import TEXT_COST, Row, State, Steps, Time, in_steps
from dnsproxy.observe.totals import HOUR, HOURS, KEPT, Hour
from dnsproxy.util import times
from dnsproxy.util.beat import beat
from dnsproxy.util.stored import skipping_unreadable
from dnsproxy.wire import names

if TYPE_CHECKING:
    from dnsproxy.state.keeper import Keeper

PERIOD: Final = 60.0
SAMPLES: Final = 1_440
COUNTING: Final = 1.0  # seconds between two readings of the sample of queries
STORING: Final = 300.0  # seconds between two writes, which a crash may lose
TOTALS: Final = "queries", "denied", "strangers", "hits", "stale", "misses"
TOP: Final = 10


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


@dataclass
class NameCountRow(Row):
    """A name and its queries. The number is an estimate above some hundred queries a second."""

    name: str
    queries: int


@dataclass
class TotalsRow(Row):
    """The queries of the current hour and the 23 before it. `cached` is a percentage."""

    queries: int
    refused: int
    cached: float | None
    top_allowed: list[NameCountRow]
    top_refused: list[NameCountRow]


def totals(state: State) -> TotalsRow:
    """Return the totals of the last day."""
    day = state.totals.day(state.wall())
    hits = day.counts["hits"] + day.counts["stale"]
    lookups = hits + day.counts["misses"]
    return TotalsRow(
        queries=day.counts["queries"],
        refused=day.counts["denied"] + day.counts["strangers"],
        cached=round(100 * hits / lookups, 1) if lookups else None,
        top_allowed=_top(day.allowed),
        top_refused=_top(day.refused),
    )


def _top(queries: Counter[bytes]) -> list[NameCountRow]:
    return [NameCountRow(names.to_text(name), count) for name, count in queries.most_common(TOP)]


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
        exchange.seen.machines.make_room()


class Recorder:
    """Takes the samples, counts the totals, and keeps both in the state on disk, if there is one."""

    def __init__(self, state: State, keeper: Keeper | None) -> None:
        self._state = state
        self._keeper = keeper
        self._counted: Counter[str] = Counter()  # the exchange's counters, as far as the totals have them
        self._stored_at: float | None = None  # seconds since 1970; None before the history is restored

    async def run(self) -> None:
        """Record until cancelled, and store the rest then."""
        if self._stored_at is None:
            self._restore()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(record(self._state))
                while True:
                    for _ in range(round(STORING / COUNTING)):
                        await beat(COUNTING)
                        self._count()
                    await self._store()
        finally:
            self._count()
            await self._store()

    def _count(self) -> None:
        state = self._state
        counts = Counter({key: state.exchange.counts[key] for key in TOTALS})
        state.totals.add(state.wall(), counts - self._counted, state.exchange.take_names())
        self._counted = counts

    async def _store(self) -> None:
        state, now = self._state, self._state.wall()
        first = min(self._stored_at or now, now) // HOUR
        for number, hour in list(state.totals.hours.items()):
            if self._keeper is not None and number >= first:
                value = _encoded(
                    number, hour, [each for each in state.history if isinstance(each, SampleRow)]
                )
                await self._keeper.remember_with_batch(_key(number), value)
        self._stored_at = now

    def _restore(self) -> None:
        state = self._state
        self._stored_at = now = state.wall()
        current = int(now // HOUR)
        for number in range(current - HOURS, current + 1):
            if self._keeper is not None and (value := self._keeper.recall(_key(number))):
                with skipping_unreadable(_key(number)):
                    stored_number, hour, minutes = _decoded(value)
                    if stored_number == number:  # otherwise it is of another day
                        state.totals.hours[number] = hour
                        state.history += minutes
        del state.history[:-SAMPLES]


def _key(number: int) -> str:
    return f"history/{number % (HOURS + 1)}"


def _encoded(number: int, hour: Hour, minutes: list[SampleRow]) -> bytes:
    start, end = times.to_text(number * HOUR), times.to_text((number + 1) * HOUR)
    value = {
        "hour": number,
        "counts": hour.counts,
        "allowed": {name.decode("latin-1"): count for name, count in hour.allowed.most_common(KEPT)},
        "refused": {name.decode("latin-1"): count for name, count in hour.refused.most_common(KEPT)},
        "minutes": [astuple(minute) for minute in minutes if start <= (minute.time or "") < end],
    }
    return json.dumps(value, separators=(",", ":")).encode()


def _decoded(text: bytes) -> tuple[int, Hour, list[SampleRow]]:
    value = json.loads(text)
    allowed, refused = (
        Counter({name.encode("latin-1"): int(count) for name, count in value[verdict].items()})
        for verdict in ("allowed", "refused")
    )
    hour = Hour(Counter({key: int(count) for key, count in value["counts"].items()}), allowed, refused)
    return value["hour"], hour, [SampleRow(*minute) for minute in value["minutes"]]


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
