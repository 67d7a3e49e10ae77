"""Names that are allowed for a time: their end over a sleep, a restart, and a clock that is set back."""

from __future__ import annotations

import asyncio
import json

import pytest

from dnsproxy.errors import DnsproxyError
from dnsproxy.proxy.events import GrantEvent
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.sources.grants import AUDIT, MOST, TimedGrants
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual

API = from_text("api.example.com")


class World:
    """The names that were allowed at each change, and the state on disk. All clocks are set by hand."""

    def __init__(self, memo=None, boot="1", clock=1000.0, wall=5000.0):
        self.memo = {} if memo is None else memo
        self.clock, self.wall, self.seen = clock, wall, []
        self.is_disk_working = asyncio.Event()
        self.is_disk_working.set()
        self.grants = TimedGrants(
            self.enforce,
            self.remember,
            endpoints=lambda: 300,
            boot=boot,
            clock=lambda: self.clock,
            wall=lambda: self.wall,
        )
        self.grants.restore(self.memo)

    async def enforce(self):
        self.seen.append(self.names())

    async def remember(self, key, value):
        await self.is_disk_working.wait()
        self.memo[key] = value

    def names(self):
        return [each.name for each in self.grants]

    async def allow(self, name="api.example.com", seconds=600, endpoint="default/ci", port=443):
        return await self.grants.add(endpoint, name, port, seconds, "root")


async def test_a_grant_is_in_force_until_it_is_revoked():
    world = World()
    grant = await world.allow()
    await world.allow("*.example.org", endpoint=None, port=None)
    found = world.grants.for_policy()
    ((names, access),) = found["default/ci"]
    assert (names.text, access.ports, access.until) == ("api.example.com.", {(6, 443), (17, 443)}, 1600)
    ((names, access),) = found[None]
    assert (names.text, access.ports) == ("*.example.org.", None)
    await world.grants.revoke(grant, "root")
    assert world.seen == [["api.example.com"], ["api.example.com", "*.example.org"], ["*.example.org"]]


async def test_the_same_grant_again_replaces_the_first():
    world = World()
    first = await world.allow(seconds=600)
    again = await world.allow(seconds=60)
    assert list(world.grants) == [again]
    assert again.number == first.number + 1


async def test_the_number_of_grants_has_a_limit_that_counts_endpoints():
    world = World()
    for number in range(MOST - 600):
        await world.allow(f"n{number}.example.com")
    await world.allow("a.example.com", endpoint=None)
    await world.allow("b.example.com", endpoint=None)
    for endpoint in ("default/ci", None):
        with pytest.raises(
            DnsproxyError, match="the limit is 1000, and a grant counts once for each endpoint"
        ):
            await world.allow("c.example.com", endpoint=endpoint)
    await world.allow("b.example.com", endpoint=None)


async def test_a_grant_ends_by_the_clock_that_counts_sleep():
    world = World()
    task = asyncio.ensure_future(world.grants.run())
    await world.allow(seconds=600)
    world.wall -= 3000  # somebody sets the clock back
    world.clock += 599
    await asyncio.sleep(2)
    assert world.names() == ["api.example.com"]
    world.clock += 1  # the host has slept; the loop's own clock has not moved
    await asyncio.sleep(2)
    assert world.seen == [["api.example.com"], []]
    task.cancel()


@pytest.mark.parametrize(
    ("boot", "clock", "wall", "left"),
    [
        ("1", 1100, 5100, 500),
        ("1", 1100, 0, 500),  # the wall clock does not count before the next start of the host
        ("1", 1600, 5600, 0),
        ("2", 10, 5100, 500),
        ("2", 10, 5600, 0),
        ("2", 10, 4999, 0),  # set back: nobody knows how much is left
    ],
)
async def test_a_grant_outlives_a_restart_but_not_its_end(boot, clock, wall, left):
    before = World()
    number = (await before.allow()).number
    after = World(before.memo, boot, clock, wall)
    assert [(each.number, after.grants.left(each)) for each in after.grants] == [(number, left)] * bool(left)
    assert (await after.allow("new.example.com")).number == number + 1


@pytest.mark.parametrize("name", ["api.example.com", AUDIT])
@pytest.mark.parametrize("ends_while_running", [False, True])
async def test_a_grant_that_was_over_does_not_return_with_an_earlier_clock(name, ends_while_running):
    world = World()
    await world.allow(name)
    await world.allow("long.example.com", seconds=9000)
    if ends_while_running:
        world.clock += 700
    else:
        world = World(world.memo, "2", 10, 5700)
    task = asyncio.ensure_future(world.grants.run())
    await asyncio.sleep(2)
    task.cancel()
    assert World(world.memo, "3", 10, 5100).names() == ["long.example.com"]


async def test_a_stalled_disk_keeps_no_grant_from_ending():
    world = World()
    await world.allow(seconds=600)
    await world.allow("long.example.com", seconds=1200)
    world.is_disk_working.clear()
    task = asyncio.ensure_future(world.grants.run())
    for _ in range(2):
        world.clock += 700
        await asyncio.sleep(2)
    task.cancel()
    assert world.seen[-2:] == [["long.example.com"], []]


async def test_an_unknown_boot_is_not_the_same_boot():
    before = World(boot="")
    await before.allow()
    assert not list(World(before.memo, "", 10, 5600).grants)


async def test_each_change_is_an_event():
    world, events = World(), []
    world.grants.set_events(events)
    grant = await world.allow()
    await world.grants.revoke(grant, "eve")
    now = events[0].at
    assert events[0] == GrantEvent(now, "default/ci", API, 443, 5600.0, "root", "granted")
    assert events[1][5:] == ("eve", "revoked")


async def test_an_audit_outlasts_a_reboot_and_is_stored_where_no_earlier_release_reads():
    world = World()
    await world.allow()
    audit = await world.allow(AUDIT, port=None)
    rebooted = World(world.memo, boot="2", clock=10.0, wall=5100.0)
    assert rebooted.grants.audits(())["default/ci"].until == 510
    assert World({"grants": world.memo["grants"]}).names() == ["api.example.com"]
    assert len(json.loads(world.memo["grants"])[2]) == 1
    await rebooted.grants.revoke(audit, "root")
    assert World(world.memo).grants.audits(()) == {}


@pytest.mark.parametrize("holders", [b'{"1": "former"}', b"damaged"])
async def test_the_next_container_of_a_name_gets_no_grant_of_the_former_one(holders):
    world = World()
    await world.allow()
    later = World(world.memo | {"grant-holders": holders})
    container = Endpoint("default", "ci", {}, (), managed=True, container_id="next")
    later.grants.follow(EndpointTable([container], built_in_host()))
    assert later.names() == []
