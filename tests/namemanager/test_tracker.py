"""When passes are made and what they prove, on virtual time, with real caches and a made-up kernel."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from ipaddress import ip_network

import pytest
from structlog.testing import capture_logs

from dnsproxy.cache import zombies as zombies_module
from dnsproxy.cache.caches import Caches
from dnsproxy.errors import KernelError, RightsError
from dnsproxy.namemanager.tracker import POLL, Tracker
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.wire.addresses import from_text as address
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual

NAME = from_text("a.example.com")
CI, WEB = "default/ci", "default/web"
ONE, TWO, SIX = address("93.184.216.1"), address("93.184.216.2"), address("2606:2800::1")


def table(**prefixes):
    prefixes = prefixes or {"ci": "192.0.2.10", "web": "192.0.2.20"}
    endpoints = [Endpoint("default", name, {}, (ip_network(text),)) for name, text in prefixes.items()]
    return EndpointTable(endpoints, built_in_host())


@dataclass
class Seen:
    """A reading."""

    live: dict = field(default_factory=dict)
    entries: int = 0
    whole: bool = True
    untracked: frozenset = frozenset()


class World:
    """A tracker, its caches, and a kernel's table as (source, destination) texts.

    `reads` are the times at which passes read; `failure` is raised, `seen` changes what they return.
    """

    def __init__(self, **settings):
        self.clock = asyncio.get_running_loop().time
        self.caches = Caches(
            minimum_ttl=60,
            addresses_per_name=0,
            names_per_endpoint=100_000,
            zombies_per_endpoint=50_000,
            grace=settings.get("grace", 0),
        )
        for key in (CI, WEB):
            self.caches.of(key)
        self.passes = self.caches.passes
        self.table = table()
        self.connections = []
        self.reads = []
        self.failure = None
        self.lasts = 0.0
        self.seen = {}
        self.meanwhile = lambda: None
        self.tracker = Tracker(self.read, self.caches, lambda: self.table, clock=self.clock, **settings)

    async def read(self, owner):
        self.reads.append(self.clock())
        await asyncio.sleep(self.lasts)
        if self.failure:
            raise self.failure
        live = {}
        for source, destination in self.connections:
            if (key := owner(address(source))) is not None:
                live.setdefault(key, set()).add(address(destination))
        self.meanwhile()
        return Seen(**{"live": live, "entries": len(self.connections)} | self.seen)

    def put_up(self, *addresses, key=CI):
        for each in addresses:
            self.caches.zombies[key].add(NAME, each, self.clock())

    def forget(self, *addresses, key=CI):
        for each in addresses:
            self.caches.zombies[key].forget(NAME, each, self.clock())

    def marked(self, key=CI):
        """The zombies that the last pass begun has seen."""
        return {zombie.address for zombie in self.caches.zombies[key] if zombie.marked == self.passes.begun}

    @asynccontextmanager
    async def running(self):
        task = asyncio.ensure_future(self.tracker.run())
        await asyncio.sleep(0)
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    def since(self, start):
        return [at - start for at in self.reads if at >= start]


# --- When ---


async def test_there_is_one_pass_at_the_start_and_none_while_there_are_no_zombies():
    world = World()
    async with world.running():
        await asyncio.sleep(10_000)
    assert len(world.reads) == 1
    assert world.passes.next_at is None


async def test_a_pass_follows_soon_after_the_first_zombie_and_the_second_after_the_shortest_interval():
    world = World(shortest=30)
    async with world.running():
        await asyncio.sleep(10_000)
        start = world.clock()
        world.put_up(ONE)
        world.connections = [("192.0.2.10", "93.184.216.1")]
        await asyncio.sleep(45)
        first, second = world.since(start)
        assert first <= POLL
        assert second - first == 30
        assert world.passes.next_at == world.clock() + 60 + first - 45


async def test_a_limit_that_waits_for_a_pass_gets_it_early_and_a_huge_table_is_still_spared():
    world = World(shortest=30)
    world.put_up(ONE)
    world.connections = [("192.0.2.10", "93.184.216.1")]
    world.lasts = 0.5
    async with world.running():
        await asyncio.sleep(10)
        assert world.passes.ask()
        start = world.clock()
        await asyncio.sleep(2)
        assert len(world.since(start)) == 1
        assert world.passes.ask()
        await asyncio.sleep(10)
        first, second = world.since(start)
        assert 5 <= second - first <= 5 + 2 * POLL


async def test_after_a_long_pass_is_a_long_rest():
    world = World(shortest=30)
    world.put_up(ONE)
    world.connections = [("192.0.2.10", "93.184.216.1")]
    world.lasts = 7.0
    async with world.running():
        await asyncio.sleep(200)
    assert [later - earlier for earlier, later in zip(world.reads, world.reads[1:], strict=False)] == [77, 77]
    assert world.tracker.seconds == 7.0


async def test_a_pass_can_be_asked_for_and_waits_for_the_one_under_way():
    world = World()
    world.lasts = 2.0
    world.put_up(ONE)
    async with world.running():
        start = world.clock()
        assert await world.tracker.pass_now()
        assert world.since(start) == [0, 2]
        assert world.passes.completed == 2
        await asyncio.sleep(50)
        assert world.since(start)[2] == 34  # the next one rests from the one asked for


# --- What ---


async def test_a_pass_marks_zombies_of_the_endpoint_whose_connection_it_is_and_of_no_other():
    world = World()
    world.put_up(ONE, TWO)
    world.put_up(ONE, TWO, key=WEB)
    world.connections = [
        ("192.0.2.10", "93.184.216.1"), ("192.0.2.20", "93.184.216.2"), ("192.0.2.99", "93.184.216.2"),
        ("192.0.2.10", "93.184.216.77"),
    ]  # fmt: skip
    begun = world.clock()
    assert await world.tracker.pass_now()
    assert world.marked() == {ONE}
    assert world.marked(WEB) == {TWO}
    assert world.passes.started_at == begun
    assert world.tracker.entries == 4


async def test_a_pass_counts_from_its_begin():
    world = World()
    world.lasts = 5.0
    begun = world.clock()
    task = asyncio.ensure_future(world.tracker.pass_now())
    await asyncio.sleep(1)
    assert (world.passes.begun, world.passes.completed) == (1, 0)
    assert await task
    assert (world.passes.begun, world.passes.completed) == (1, 1)
    assert world.passes.started_at == begun


async def test_a_pass_completes_only_after_everything_is_marked_and_marks_in_bounded_steps():
    world = World()
    many = [bytes((93, 0, number >> 8, number & 255)) for number in range(20_000)]
    world.put_up(*many)
    world.seen = {"live": {CI: set(many)}}
    turns = 0
    task = asyncio.ensure_future(world.tracker.pass_now())
    marked_before_end = 0
    while not task.done():
        await asyncio.sleep(0)
        turns += 1
        if not world.passes.completed:
            marked_before_end = len(world.marked())
    assert marked_before_end == len(many)
    assert turns >= len(many) / zombies_module.CHUNK


async def test_two_passes_after_a_connection_has_closed_its_address_is_proven_idle():
    world = World()
    zombies = world.caches.zombies[CI]
    world.connections = [("192.0.2.10", "93.184.216.1")]
    world.put_up(ONE)
    for _ in range(3):
        await world.tracker.pass_now()
    assert remaining(world) == {ONE}
    world.connections = []
    for _ in range(2):
        await world.tracker.pass_now()
    assert remaining(world) == set()
    assert zombies.departed[ONE].cause == "idle"


# --- What proves nothing ---


async def test_a_reading_that_is_not_whole_marks_and_completes_nothing():
    world = World()
    world.put_up(ONE)
    world.connections = [("192.0.2.10", "93.184.216.1")]
    world.seen = {"whole": False}
    assert not await world.tracker.pass_now()
    assert world.marked() == {ONE}
    assert world.passes.completed == 0
    assert world.tracker.failures == 1
    assert "faster than it can be read" in world.tracker.problem


async def test_a_pass_during_a_change_counts_for_all_but_the_endpoint_that_gained_an_address():
    world = World()
    world.put_up(ONE, key=WEB)
    world.put_up(ONE)
    world.connections = [("192.0.2.30", "93.184.216.1")]

    def reload():
        world.table = table(ci="192.0.2.30", web="192.0.2.20")

    world.meanwhile = reload
    assert await world.tracker.pass_now()
    assert [world.passes.seen(world.caches.zombies[key].of(ONE)) for key in (CI, WEB)] == ["new", "idle"]
    assert world.passes.observing
    world.meanwhile = lambda: None
    assert await world.tracker.pass_now()
    assert world.marked() == {ONE}


async def test_an_endpoint_that_goes_in_the_middle_of_a_pass_is_no_error():
    world = World()
    world.put_up(ONE)
    world.put_up(ONE, key=WEB)
    world.connections = [("192.0.2.10", "93.184.216.1")]
    world.meanwhile = lambda: world.caches.drop(WEB)
    assert await world.tracker.pass_now()
    assert world.marked() == {ONE}


@pytest.mark.parametrize(
    "failure", [RightsError("needs CAP_NET_ADMIN"), KernelError("no module"), OSError(1, "x")]
)
async def test_what_cannot_be_read_is_said_once_and_once_when_it_can_again(failure):
    world = World(shortest=30)
    world.put_up(ONE)
    world.connections = [("192.0.2.10", "93.184.216.1")]
    world.failure = failure
    with capture_logs() as logs:
        async with world.running():
            await asyncio.sleep(100)
            assert len(world.reads) == 4
            assert (world.passes.begun, world.passes.completed, world.passes.observing) == (4, 0, False)
            assert world.tracker.problem == str(failure)
            assert world.tracker.failures == 4
            assert [(entry["log_level"], entry["reason"]) for entry in logs] == [("warning", str(failure))]
            assert world.passes.next_at > world.clock()
            world.failure = None
            await asyncio.sleep(100)
            assert world.passes.observing
            assert world.tracker.problem is None
            assert [entry["log_level"] for entry in logs] == ["warning", "info"]


async def test_missing_rights_are_said_at_the_start_although_there_are_no_zombies():
    world = World()
    world.failure = RightsError("needs CAP_NET_ADMIN")
    with capture_logs() as logs:
        async with world.running():
            await asyncio.sleep(1000)
    assert [entry["reason"] for entry in logs] == ["needs CAP_NET_ADMIN"]


async def test_a_family_that_is_not_tracked_matters_only_where_it_has_zombies():
    world = World()
    world.seen = {"untracked": frozenset({16})}
    assert await world.tracker.pass_now()
    world.put_up(ONE)
    assert await world.tracker.pass_now()
    world.put_up(SIX, key=WEB)
    assert not await world.tracker.pass_now()
    assert not world.passes.observing
    assert "IPv6" in world.tracker.problem
    assert "IPv4" not in world.tracker.problem
    assert "ct state established,related accept" in world.tracker.problem
    world.forget(SIX, key=WEB)
    assert await world.tracker.pass_now()
    assert world.passes.observing


async def test_without_any_tracking_nothing_is_observed():
    world = World()
    world.put_up(ONE)
    world.seen = {"untracked": frozenset({4, 16})}
    assert not await world.tracker.pass_now()
    assert "IPv4 connections" in world.tracker.problem


async def test_a_pass_that_is_given_up_completes_nothing_and_the_next_one_works():
    world = World()
    world.put_up(ONE)
    world.lasts = 5.0
    task = asyncio.ensure_future(world.tracker.pass_now())
    await asyncio.sleep(1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert world.passes.completed == 0
    assert await world.tracker.pass_now()
    assert world.passes.completed == world.passes.begun == 2


# --- Notes of use, and zombies that last ---


class Notes:
    """The kernel's notes: when each pair of endpoint and address was last used."""

    def __init__(self):
        self.used, self.failure = {}, None

    async def __call__(self, key, addresses):
        if self.failure:
            raise self.failure
        now = asyncio.get_running_loop().time()
        return {each: now - self.used[key, each] for each in addresses if (key, each) in self.used}


def remaining(world, key=CI):
    list(world.caches.zombies[key].collect(world.clock(), world.caches.of(key)))
    return {zombie.address for zombie in world.caches.zombies[key]}


async def test_the_grace_runs_from_a_use_just_before_its_end():
    notes = Notes()
    world = World(grace=7200, last_uses=notes)
    async with world.running():
        await asyncio.sleep(100)
        world.put_up(ONE, TWO)
        world.put_up(ONE, key=WEB)
        await asyncio.sleep(7199)
        await world.tracker.pass_now()
        await asyncio.sleep(0.5)
        notes.used[CI, ONE] = world.clock()
        await asyncio.sleep(10)
        assert ONE in remaining(world)
        await asyncio.sleep(7180)
        assert (remaining(world), remaining(world, WEB)) == ({ONE}, set())
        await asyncio.sleep(320)
        assert remaining(world) == set()


async def test_a_pass_that_cannot_read_the_notes_proves_nothing():
    notes = Notes()
    notes.failure = KernelError("no buffer")
    world = World(grace=0, last_uses=notes)
    world.put_up(ONE)
    assert [await world.tracker.pass_now() for _ in range(3)] == [False] * 3
    assert remaining(world) == {ONE}


@pytest.mark.parametrize(("grace", "interval"), [(0, 30), (1000, 100), (7200, 300)])
async def test_zombies_that_last_get_a_pass_in_each_tenth_of_their_grace(grace, interval):
    world = World(grace=grace)
    world.put_up(ONE, TWO)
    async with world.running():
        await asyncio.sleep(10)
        start = world.clock()
        await asyncio.sleep(3 * 3600)
    assert len(world.since(start)) == 3 * 3600 / interval


async def test_a_large_table_is_read_early_only_on_demand():
    world = World(grace=7200)
    world.seen = {"entries": 100_000}
    world.put_up(ONE)
    async with world.running():
        await asyncio.sleep(10)
        world.passes.ask()
        await asyncio.sleep(100)
        assert len(world.reads) == 1
        world.passes.demand()
        await asyncio.sleep(2)
        assert len(world.reads) == 2
