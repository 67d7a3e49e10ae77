"""The limits for requests across power cuts, with clocks that are wrong."""

from __future__ import annotations

import asyncio
import random

import pytest
from helpers.dyndns.dyndns_world import OTHER, V4, World, domain, gaps, minutes

from dnsproxy.dyndns.outcomes import Code

pytestmark = pytest.mark.virtual

HOUR, DAY, YEAR = 3600, 86_400, 365 * 86_400


async def cut_power(world, *, after, off):
    async with world.running(domain()):
        await asyncio.sleep(after)
    await asyncio.sleep(off)
    world.reboot()
    world.home.ipv4 = OTHER


@pytest.mark.parametrize("jump", [-YEAR, 0, YEAR])
@pytest.mark.parametrize("uptime", [340, DAY])
async def test_the_stored_uptime_proves_that_the_spacing_has_passed(uptime, jump):
    world = World()
    await cut_power(world, after=uptime, off=10)
    world.wall_ahead += jump
    async with world.running(domain()):
        await asyncio.sleep(2)
    assert world.sent() == [V4, OTHER]


@pytest.mark.parametrize("reply", [Code.GOOD, Code.ABUSE])
@pytest.mark.parametrize("error", [0, YEAR])
async def test_the_downtime_counts_as_soon_as_the_clock_is_synchronised(reply, error):
    world = World(synchronised=True)
    world.provider.replies = [reply]
    await cut_power(world, after=10, off=DAY)
    world.wall_ahead -= error
    async with world.running(domain()):
        await asyncio.sleep(20)
        assert world.sent() == [V4]
        world.wall_ahead += error
        world.synchronised = True
        await asyncio.sleep(3)
    assert world.sent() == [V4, OTHER]


async def test_a_clock_that_was_wrong_before_the_boot_proves_nothing():
    world = World()
    await cut_power(world, after=10, off=1)
    world.wall_ahead += YEAR
    world.synchronised = True
    async with world.running(domain()):
        await minutes(6)
    assert 300 <= gaps(world.times())[0] <= 315


async def test_the_uptime_of_a_containers_host_proves_nothing():
    world = World()
    await cut_power(world, after=10, off=1)
    world.booted_at -= YEAR
    async with world.running(domain()):
        await minutes(6)
    assert 300 <= gaps(world.times())[0] <= 315


async def test_nothing_is_written_once_the_limits_have_passed():
    world = World()
    async with world.running(domain()):
        await minutes(6)
        writes = world.disk.writes.total()
        await asyncio.sleep(DAY)
    assert world.disk.writes.total() == writes <= 14


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("addresses", "reply", "pauses"),
    [
        pytest.param(1440, None, [300] * 288, id="new addresses"),
        pytest.param(2, None, [300] * 4 + [HOUR] * 24, id="two lines"),
        pytest.param(1440, Code.ABUSE, [HOUR, 2 * HOUR, 4 * HOUR, 8 * HOUR], id="abuse"),
        pytest.param(1440, Code.DNSERR, [1800, HOUR, 2 * HOUR, 4 * HOUR, 6 * HOUR, 6 * HOUR], id="dnserr"),
        pytest.param(1440, Code.BADAUTH, [], id="halt"),
    ],
)
async def test_a_day_of_reboots_every_minute_keeps_all_limits(addresses, reply, pauses):
    world, record, chance = World(), domain(), random.Random(1)
    world.provider.out = reply
    right_time = world.wall_ahead
    boots = 24 * 60 if pauses else 10  # Each start with a halt hashes the password, which is slow.
    for boot in range(boots):
        world.reboot()
        world.wall_ahead = right_time + chance.choice((-YEAR, -HOUR, 0, HOUR, YEAR))
        number = boot % addresses
        world.home.ipv4 = f"93.184.{number // 256}.{number % 256}"
        world.provider.unreachable = Code.TLS if chance.random() < 0.2 else None
        await asyncio.sleep(10)
        async with world.running(record):
            await asyncio.sleep(10)
            world.synchronised = chance.random() < 0.5
            world.wall_ahead = right_time
            if not world.synchronised:
                world.wall_ahead += chance.choice((-DAY, DAY))
            world.sync.look_again()
            await asyncio.sleep(35)
        await asyncio.sleep(5)
    waited = gaps(world.times())
    assert len(pauses) // 5 < len(world.times()) <= len(pauses) + 1
    assert all(gap >= pause for gap, pause in zip(waited, pauses, strict=False))
