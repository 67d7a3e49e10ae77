"""An endpoint with many idle addresses: the manager and the tracker together, on virtual time."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from helpers.engine.fakes import Writer
from helpers.pods.fake_cluster import background
from helpers.router.home import document

from dnsproxy.cache.renewals import LIFE
from dnsproxy.cache.stages import stay_of
from dnsproxy.linux.conntrack import Reading
from dnsproxy.namemanager import sweep
from dnsproxy.namemanager.elements import USED_SECONDS, address_of
from dnsproxy.namemanager.tracker import Tracker
from dnsproxy.rules.groups import Group
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual

CI, HOUR = "default/ci", 3600
BACKEND, SIBLING = bytes([21, 0, 0, 1]), bytes([21, 0, 0, 2])


def policy(*entries):
    endpoint = document("Endpoint", "ci", addresses=["10.0.0.1"])
    return endpoint + document("EgressPolicy", "web", endpointSelector={}, allow=list(entries))


def numbered(number):
    return bytes([20, *number.to_bytes(3)])


class Host(Writer):
    """`connected` are the addresses with a connection, and `used` the kernel's notes of use."""

    def __init__(self, *entries, **bounds):
        defaults = {"renew": True, "grace": 600, "zombies_per_endpoint": 10_000, "names_per_endpoint": 10**5}
        super().__init__(policy(*entries or ["*.test:443/TCP", "backend.example:443"]), **defaults | bounds)
        self.zombies = self.caches.zombies[CI]
        self.connected, self.used = set(), {}
        self.notes_read = self.visited = 0

    @asynccontextmanager
    async def tracked(self):
        options = {"clock": self.clock, "grace": self.zombies.grace, "last_uses": self.last_uses}
        tracker = Tracker(self.connections, self.caches, lambda: self.endpoints, **options)
        async with self.running(), background(tracker.run()):
            yield self

    async def connections(self, owner):
        return Reading({CI: set(self.connected)}, 1, True, frozenset())

    async def last_uses(self, key, addresses):
        self.notes_read += len(addresses)
        ages = {address: self.clock() - self.used[address] for address in self.used.keys() & addresses}
        return {address: age for address, age in ages.items() if age < USED_SECONDS}

    async def visit(self, count, pause=0.01):
        """Ask for new names with two addresses each."""
        for _ in range(count):
            self.visited += 1
            self.ask(f"n{self.visited}.test", numbered(2 * self.visited), numbered(2 * self.visited + 1))
            if pause:
                await asyncio.sleep(pause)

    def opened(self):
        return {address_of(key) for content in self.in_kernel().values() for key in content}

    def stay(self, name, address):
        return stay_of(self.zombies, self.zombies.of(address), from_text(name), self.clock())


async def test_an_address_goes_through_its_stages():
    async with Host().tracked() as host:
        host.ask("www.test", BACKEND, SIBLING)
        await asyncio.sleep(200)
        lease_end = host.zombies.of(BACKEND).pending_at
        assert host.stay("www.test", BACKEND)[:2] == ("recently used", lease_end + 600)
        assert host.zombies.alive == 2
        await asyncio.sleep(800)
        assert host.stay("www.test", BACKEND)[:2] == ("renewed", lease_end + LIFE)
        assert host.zombies.alive == 0
        host.connected = {SIBLING}
        await asyncio.sleep(130)
        assert host.stay("www.test", SIBLING)[:2] == ("in use", None)
        assert host.stay("www.test", BACKEND)[:2] == ("sibling in use", None)
        host.connected = set()
        await asyncio.sleep(130)
        assert host.stay("www.test", BACKEND).stage == "renewed"
        assert host.zombies.alive == 1


@pytest.mark.exhaustive
async def test_sleeping_addresses_cost_one_note_an_hour_and_no_use_is_missed():
    async with Host(grace=3 * HOUR).tracked() as host:
        await host.visit(500)
        await asyncio.sleep(600)
        host.notes_read, host.used[numbered(2)] = 0, host.clock()
        await asyncio.sleep(HOUR + 300)
        assert host.notes_read <= 2 * 1000
        assert host.zombies.of(numbered(2)).alive_at == pytest.approx(host.used[numbered(2)])
        assert host.collector.step(host.clock(), budget=20).done


async def test_a_use_during_sleep_prolongs_the_grace():
    async with Host(renew=False).tracked() as host:
        await host.visit(200)
        await asyncio.sleep(650)
        host.used[numbered(2)] = host.clock()
        await asyncio.sleep(400)
        assert host.opened() == {numbered(2)}


async def test_a_revocation_closes_a_sleeping_address_at_once():
    async with Host().tracked() as host:
        host.ask("backend.example", BACKEND)
        host.ask("www.test", SIBLING)
        await asyncio.sleep(1000)
        assert host.zombies.watched() == []
        host.swap(policy("*.test:443/TCP"))
        await host.manager.in_force()
        assert host.opened() == {SIBLING}
        list(host.caches.expire(lambda _: True, host.clock()))
        await host.manager.collect()
        assert host.opened() == set()


@pytest.mark.exhaustive
async def test_a_name_in_the_policy_and_a_reused_address_outlast_6000_other_names():
    async with Host().tracked() as host:
        host.ask("backend.example", BACKEND)
        host.ask("reused.test", SIBLING)
        await host.visit(100)
        await asyncio.sleep(1000)
        host.used[SIBLING] = host.clock()  # It is asleep, so only its note knows.
        await host.visit(5900, pause=0)
        await asyncio.sleep(300)
        assert (len(host.zombies), host.zombies.evicted) == (10_000, 2002)
        assert {BACKEND, SIBLING} <= host.opened()
        assert host.zombies.departed[numbered(2)][1:] == ((from_text("n1.test"),), "limit")


THREE_PORTS = ("*.test:80", "*.test:443", "*.test:8443", "backend.example:443")


@pytest.mark.exhaustive
@pytest.mark.parametrize(("lease", "pause"), [(60, 0.002), (HOUR, 0.1)])
async def test_a_wildcard_with_three_ports_gets_room_before_its_set_is_full(lease, pause):
    async with Host(*THREE_PORTS, minimum_ttl=lease).tracked() as host:
        host.ask("backend.example", BACKEND)
        for _ in range(30):  # 36,000 elements
            await host.visit(100, pause=0)
            await asyncio.sleep(1)
        await asyncio.sleep(300)
        for _ in range(75):
            await host.visit(20, pause=0)
            await asyncio.sleep(20 * pause)
        await asyncio.sleep(1)
        assert [answer.wire for answer in host.answers.values()] == [b"answer"] * 4501
        assert BACKEND in host.opened()
        assert len(host.opened()) >= 5000
        assert host.unapplied() == []


@pytest.mark.exhaustive
async def test_the_timer_reads_a_large_set_rarely_but_finds_a_change_that_had_no_event():
    async with Host().tracked() as host:
        await host.visit(2500, pause=0)
        await asyncio.sleep(1)
        (content,) = host.in_kernel().values()
        content.popitem()
        reads = host.sets.reads
        host.manager.rejudge.take()
        await asyncio.sleep(4 * 60)
        assert (host.sets.reads, host.manager.rejudge.is_set()) == (reads, False)
        await asyncio.sleep(2 * 60)
        assert len(host.opened()) == 5000
        ((spec, content),) = host.in_kernel().items()
        host.sets.remove(spec, next(iter(content)))
        await asyncio.sleep(1)
        assert len(host.opened()) == 5000


async def test_an_element_that_is_written_after_its_name_has_gone_leaves_with_the_next_collection():
    async with Host(zombies_per_endpoint=0, repair_interval=10 * HOUR).running() as host:
        host.ask("www.test", BACKEND)
        host.collect(host.clock() + 100)
        await asyncio.sleep(1)
        assert host.opened() == {BACKEND}
        await asyncio.sleep(60)
        assert host.opened() == set()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "address", [BACKEND, bytes.fromhex("0064ff9b") + bytes(8) + BACKEND], ids=["4", "nat64"]
)
async def test_an_address_that_joins_an_excluded_group_closes_before_its_turn_in_the_sweep(address):
    nodes = Group("nodes", "the nodes")
    async with Host().running() as host:
        grants = host.view().grants(from_text("backend.example"))
        grants.grants, grants.guarded = tuple(replace(each, never=(nodes,)) for each in grants.grants), True
        host.ask("backend.example", address)
        await host.visit(5000, pause=0)
        await asyncio.sleep(70)
        assert address in host.opened()
        nodes.members = frozenset({BACKEND})
        await asyncio.sleep(60)
        assert address not in host.opened()

        # It leaves the group and joins it again between two repairs.
        nodes.members = frozenset()
        host.ask("backend.example", address)
        await asyncio.sleep(1)
        await host.manager.collect()
        assert address in host.opened()
        nodes.members = frozenset({BACKEND})
        await asyncio.sleep(60)
        assert address not in host.opened()


async def test_an_address_that_joins_an_excluded_group_leaves_a_shared_set_before_its_turn(monkeypatch):
    monkeypatch.setattr(sweep, "BUDGET", 0)  # No set gets its turn, as if they were all very large.
    nodes = Group("nodes", "the nodes")
    async with Host({"name": "backend.example", "set": "web"}).running() as host:
        grants = host.view().grants(from_text("backend.example"))
        grants.grants, grants.guarded = tuple(replace(each, never=(nodes,)) for each in grants.grants), True
        host.ask("backend.example", BACKEND, SIBLING)
        await asyncio.sleep(70)
        assert host.opened() == {BACKEND, SIBLING}
        nodes.members = frozenset({BACKEND})
        await asyncio.sleep(60)
        assert host.opened() == {SIBLING}


@pytest.mark.exhaustive
async def test_a_shared_set_gets_room_at_the_cost_of_the_endpoint_that_fills_it():
    entry = {"pattern": "*.test", "set": "web"}
    host = Host(entry, zombies_per_endpoint=40_000)
    others = document("Endpoint", "busy", addresses=["10.0.0.2"]) + document(
        "Endpoint", "quiet", addresses=["10.0.0.3"]
    )
    host.swap(policy(entry) + others)
    async with host.tracked():
        host.ask("oldest.test", BACKEND, who="quiet")
        for number in range(520):  # 52,000 addresses, of which each endpoint's own set could hold its half
            found = map(numbered, range(100 * number, 100 * number + 100))
            host.ask(f"n{number}.test", *found, who="busy" if number % 2 else "ci")
            await asyncio.sleep(1)
        assert [answer.wire for answer in host.answers.values()] == [b"answer"] * 521
        assert BACKEND in host.opened()
