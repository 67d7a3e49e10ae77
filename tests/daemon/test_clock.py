"""The clock of the queries, on virtual time."""

import asyncio
from unittest.mock import Mock

import pytest
from helpers.engine.exchange_world import World

from dnsproxy.daemon.clock import keep_time

pytestmark = pytest.mark.virtual


async def test_the_clock_rests_while_idle_and_still_asks_the_next_server_in_time():
    world, meter = World(), Mock(**{"take.return_value": 0.0})
    clock = asyncio.create_task(keep_time(world.exchange, meter, 0.05))
    await asyncio.sleep(60.1)
    assert meter.take.call_count == 60

    world.ask("www.example.com", now=asyncio.get_running_loop().time())
    await asyncio.sleep(0.1)
    assert meter.take.call_count > 60
    await asyncio.sleep(0.85)
    assert not world.upstream(1)
    await asyncio.sleep(0.15)
    assert world.upstream(1)
    clock.cancel()
