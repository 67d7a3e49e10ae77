"""The samples behind the charts."""

import asyncio

import pytest
from admin_world import World, rows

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
