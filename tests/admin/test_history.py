"""The samples behind the charts."""

import asyncio
from collections import Counter

import pytest
from helpers.commands.admin_world import World, rows

from dnsproxy.admin import history


@pytest.mark.virtual
async def test_it_keeps_the_rates_of_one_day():
    world = World()
    world.state.clock = asyncio.get_running_loop().time
    async with asyncio.TaskGroup() as tasks:
        recording = tasks.create_task(history.record(world.state))
        await asyncio.sleep(25 * 3600 + 30)
        world.exchange.counts.update(queries=120, denied=30, hits=81, misses=9)
        for _ in range(9):
            world.exchange.upstream_seconds.observe(0.015)
        await asyncio.sleep(120)
        recording.cancel()
    *_, busy, idle = samples = rows(history.samples(world.state))
    assert len(samples) == 24 * 60
    keys = "queries", "denied", "cached", "latency"
    assert [busy[key] for key in keys] == [2, 0.5, 90, 20]
    assert [idle[key] for key in keys] == [0, 0, None, None]


class Disk(dict):
    """The values of a keeper."""

    recall = dict.get

    async def remember_with_batch(self, key, value):
        self[key] = value


async def run_daemon(disk, start, seconds):
    """Record for some time from a wall time, with 60 queries; return the state."""
    world, loop = World(), asyncio.get_running_loop()
    ahead = start - loop.time()
    world.state.clock, world.state.wall = loop.time, lambda: loop.time() + ahead
    sampled = [Counter({(b"\3ads\4test\0", True): 6})]
    world.exchange.take_names = lambda: sampled.pop() if sampled else Counter()
    async with asyncio.TaskGroup() as tasks:
        recording = tasks.create_task(history.Recorder(world.state, disk).run())
        await asyncio.sleep(seconds)
        world.exchange.counts.update(queries=60, denied=6)
        recording.cancel()
    return world.state


@pytest.mark.virtual
async def test_it_survives_restarts_for_a_day():
    disk, start = Disk(), 1_800_000_000
    first = await run_daemon(disk, start, 2 * 3600 + 30)
    second = await run_daemon(disk, start + 3 * 3600, 90)
    assert second.history[:-1] == first.history
    assert len(second.history) == 121
    totals = history.totals(second)
    assert (totals.queries, totals.refused) == (120, 12)
    assert totals.top_refused == [history.NameCountRow("ads.test.", 12)]
    later = await run_daemon(disk, start + 50 * 3600, 90)
    assert (len(later.history), history.totals(later).queries) == (1, 60)


@pytest.mark.virtual
async def test_the_first_stored_format_is_read_and_a_broken_hour_is_skipped():
    stored = (
        b'{"hour":500000,"counts":{"queries":7},"allowed":{"\\u0001a\\u0000":7},"refused":{},'
        b'"minutes":[["2027-01-15T08:01:00.000000Z",0.117,0.0,0.0,null,1.0,3]]}'
    )
    state = await run_daemon(Disk({"history/0": stored, "history/24": b"[]"}), 1_800_000_100, 5)
    assert history.totals(state).top_allowed == [history.NameCountRow("a.", 7)]
    assert [sample["elements"] for sample in rows(history.samples(state))] == [3]
