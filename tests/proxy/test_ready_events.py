"""The events that end a ready reply, because they change its answer or the time for which it holds.

A ready reply passes no check, so each part that causes such an event has to drop the reply itself.
tests/daemon/test_wiring.py has the events that only a whole daemon notices.
"""

import asyncio
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import dns.message
import dns.rrset
import pytest
from helpers.commands import admin_world
from helpers.commands.admin_world import CI, HOST
from helpers.engine.exchange_world import Line
from helpers.patience import soon, until
from helpers.pods.fake_cluster import background
from helpers.router.home import document, native

from dnsproxy.admin import api
from dnsproxy.admin.parameters import OfClean
from dnsproxy.cache.answers import Answers
from dnsproxy.daemon import hosts
from dnsproxy.daemon.follower import Follower
from dnsproxy.linux import hosts_file
from dnsproxy.namemanager.elements import SetSpec
from dnsproxy.namemanager.manager import NameManager
from dnsproxy.namemanager.plan import STEP
from dnsproxy.namemanager.tracker import Tracker
from dnsproxy.observe.use_record import RESOLUTION
from dnsproxy.proxy.upstream.servers import Channel
from dnsproxy.wire import addresses, names

NAME, SIBLING, DENIED = "www.example.com", "cdn.example.com", "bad.example.com"
ADDRESS, OTHER_ADDRESS = "93.184.216.34", "93.184.216.35"
SOURCES = {CI: "10.1.0.5", HOST: "127.0.0.1"}
USER_SET = SetSpec("inet", "mine", "web", 4, ports=False, ours=False)


def documents(*more_entries, addresses=(SOURCES[CI],), **spec):
    endpoint = document("Endpoint", "ci", addresses=list(addresses)) if addresses else ""
    spec = {"allow": ["*.example.com:443", *more_entries], "deny": [DENIED]} | spec
    return endpoint + document("EgressPolicy", "all", endpointSelector={}, **spec)


def record(name, data, kind="A"):
    return dns.rrset.from_text(f"{name}.", 600, "IN", kind, data)


class World(admin_world.World):
    """A proxy with caches. Its upstream server replies when the test says so."""

    def __init__(self, policies):
        super().__init__(policies)
        self.asker = CI
        self.forwarded = []
        line = Line(self.forwarded, [])
        line.channel = Channel(self.server, line, stream=False)
        self.server.udp = [line.channel]
        self.sets.kernel[USER_SET] = {}

    def make_exchange(self, servers, holds, **settings):
        return super().make_exchange(servers, holds, answers=Answers(100), hold=60, **settings)

    @property
    def source(self):
        return addresses.from_text(SOURCES[self.asker])

    def send(self, name, kind="A"):
        wire = dns.message.make_query(name, kind, use_edns=0).to_wire()
        sink, wire, peer = self.exchange.query(wire, self.source, self.out, "peer", self.now, stream=False)
        sink.send(wire, peer)

    def reply_upstream(self, *records):
        channel, query = self.forwarded.pop()
        response = dns.message.make_response(query)
        response.answer = list(records)
        sink, wire, peer = self.exchange.answer(channel, response.to_wire(), self.now)
        sink.send(wire, peer)

    async def resolve(self, name, *records, kind="A"):
        self.out.clear()
        self.send(name, kind)
        self.reply_upstream(*records)
        await until(lambda: self.out)

    async def make_ready(self):
        await self.resolve(NAME, record(NAME, ADDRESS))
        self.send(NAME)
        self.now += 0.1  # Only leases from the past can be forced out.
        assert self.is_ready()

    def is_ready(self, name=NAME):
        self.exchange.clients.find(self.source, stream=False)  # After new rules, any query does this.
        wire = dns.message.make_query(name, "A", use_edns=0).to_wire()
        replies, _, _ = self.exchange.ready([(wire, self.source, "peer")], self.now)
        return bool(replies)

    def take_elements_away(self):
        """Empty the sets as another program would, but without a notification from the kernel."""
        for content in self.sets.kernel.values():
            content.clear()


async def the_host_wakes_from_a_suspend(world):
    world.exchange.age(3600, world.now)


async def the_caches_are_pruned(world):
    list(world.exchange.prune(world.now))


async def somebody_starts_to_read_the_query_log(world):
    world.exchange.set_events([])


async def the_policy_changes(world):
    world.swap(documents(allow=["*.example.com:22"]))


async def a_setting_for_answers_changes(world):
    world.enforce(replace(world.force, strip=True))


async def the_endpoint_leaves_and_returns(world):
    world.swap(documents(addresses=()))
    world.swap(documents())


async def the_operator_clears_the_name(world):
    world.manager.collect = AsyncMock()  # The reply must end before the element does.
    state, query = world.state, OfClean(matchpattern=NAME)
    await api._clean(SimpleNamespace(state=state, keys=state.keys(None), machine=None, query=query))


async def the_lease_makes_room_for_a_name_with_the_same_address(world):
    world.caches.of(CI).max_names = 1
    world.learn(CI, SIBLING, ADDRESS)


async def the_lease_makes_room_for_a_name_with_another_address(world):
    world.caches.of(CI).max_names = 1
    world.learn(CI, SIBLING, OTHER_ADDRESS)


async def the_name_becomes_an_alias_of_a_denied_name(world):
    await world.resolve(NAME, record(NAME, f"{DENIED}.", "CNAME"), kind="AAAA")


async def its_element_is_collected(world):
    for _stage in "lease", "zombie":
        list(world.caches.expire(lambda _: True, world.now, connections=True))
        await world.manager.collect()


async def another_program_changes_the_firewall(world):
    world.manager.foreign_change()


async def a_repair_misses_its_element(world):
    world.take_elements_away()
    await world.manager.resync()


async def its_set_turns_out_to_be_gone(world):
    element = world.opens(NAME, addresses.from_text(ADDRESS))[0]
    world.plan.kernel.failed(element.spec)


async def its_element_is_about_to_be_deleted(world):
    element = world.opens(NAME, addresses.from_text(ADDRESS))[0]
    world.plan.kernel.withdraw(element.spec, element.key)


async def the_kernel_confirms_the_deletion_of_its_element(world):
    world.plan.kernel.acknowledged(world.opens(NAME, addresses.from_text(ADDRESS)), ())


async def a_repair_is_abandoned_halfway(world):
    element = world.opens(NAME, addresses.from_text(ADDRESS))[0]
    steps = world.plan.kernel.found(element.spec, {element.key: element.name})
    next(steps)
    steps.close()


async def the_hourly_search_for_unused_entries_begins(world):
    # The next query has to be judged, or its entry would seem unused.
    await world.state.uses.update()
    async with background(world.state.uses.run(None)):
        await asyncio.sleep(0)
        world.now += RESOLUTION
        await asyncio.sleep(10)
    world.now -= RESOLUTION  # Otherwise the reply would simply have expired.


ENDING_EVENTS = [
    the_host_wakes_from_a_suspend,
    the_caches_are_pruned,
    somebody_starts_to_read_the_query_log,
    the_policy_changes,
    a_setting_for_answers_changes,
    the_endpoint_leaves_and_returns,
    the_operator_clears_the_name,
    the_lease_makes_room_for_a_name_with_the_same_address,
    the_lease_makes_room_for_a_name_with_another_address,
    the_name_becomes_an_alias_of_a_denied_name,
    its_element_is_collected,
    another_program_changes_the_firewall,
    a_repair_misses_its_element,
    its_set_turns_out_to_be_gone,
    its_element_is_about_to_be_deleted,
    the_kernel_confirms_the_deletion_of_its_element,
    a_repair_is_abandoned_halfway,
    the_hourly_search_for_unused_entries_begins,
]


@pytest.mark.virtual
@pytest.mark.parametrize("event", ENDING_EVENTS)
async def test_a_reply_is_ready_before_the_event_and_not_after_it(event):
    async with World(documents()).writing() as world:
        await world.make_ready()
        await event(world)
        assert not world.is_ready()


async def another_name_is_learned(world):
    await world.resolve(SIBLING, record(SIBLING, OTHER_ADDRESS))


async def a_repair_finds_nothing(world):
    await world.manager.resync()


async def a_collection_finds_nothing(world):
    await world.manager.collect()


@pytest.mark.virtual
@pytest.mark.parametrize(
    "event", [another_name_is_learned, a_repair_finds_nothing, a_collection_finds_nothing]
)
async def test_a_reply_outlives_an_event_that_does_not_concern_it(event):
    async with World(documents()).writing() as world:
        await world.make_ready()
        await event(world)
        assert world.is_ready()


@pytest.mark.virtual
async def test_a_new_dname_ends_a_reply_whose_query_now_counts_for_the_old_name_too():
    world = World(documents("*.old.test:22"))
    async with world.writing():
        await world.make_ready()
        chain = record("old.test", "example.com.", "DNAME"), record("cdn.old.test", f"{SIBLING}.", "CNAME")
        await world.resolve("cdn.old.test", *chain, record(SIBLING, OTHER_ADDRESS))
        assert not world.is_ready()


async def no_connections(_owner):
    raise OSError("this test has no kernel")


@pytest.mark.virtual
async def test_a_followed_name_that_loses_its_address_ends_the_reply():
    followed = {"name": NAME, "set": "4#inet#mine#web", "follow": True}
    async with World(documents(followed)).writing() as world:
        await world.make_ready()
        world.manager.sharing.begin()  # The reply must end even if the elements stay.
        tracker = Tracker(no_connections, world.caches, lambda: None)
        follower = Follower(world.exchange, world.plan, world.manager, tracker, world.clock)
        list(world.exchange.answers.forget(lambda _: True))
        async with background(follower.run()):
            await until(lambda: world.forwarded)
            assert world.is_ready()
            world.reply_upstream(record(NAME, OTHER_ADDRESS))
            await until(
                lambda: not world.caches.of(CI).holds(names.from_text(NAME), addresses.from_text(ADDRESS))
            )
        assert not world.is_ready()


async def test_a_line_that_leaves_the_hosts_file_ends_the_reply(tmp_path, monkeypatch):
    handled = asyncio.Event()

    async def one_change(_since):
        hosts_file.HOSTS.write_text("")
        yield
        handled.set()

    monkeypatch.setattr(hosts_file, "HOSTS", tmp_path / "hosts")
    monkeypatch.setattr(hosts, "FileWatcher", lambda _: SimpleNamespace(changes=one_change))
    hosts_file.HOSTS.write_text(f"{ADDRESS} {NAME}\n")
    world = World(document("Endpoint", "host") + native("host", f"{NAME}:443"))
    monkeypatch.setattr(hosts, "time", SimpleNamespace(monotonic=world.clock))
    world.asker, world.plan.governs = HOST, lambda _: True
    hosts_names = hosts.HostsNames(world.plan, world.manager)
    hosts_names.follow_rules()
    async with world.writing():
        await world.make_ready()
        async with background(hosts_names.run()):
            await soon(handled.wait())
        assert not world.is_ready()


@pytest.mark.virtual
async def test_the_reply_ends_when_its_element_in_a_set_of_the_user_turns_out_to_be_the_users_own():
    async with World(documents(set="4#inet#mine#web")).writing() as world:
        await world.make_ready()
        world.sets.kernel[USER_SET] = dict.fromkeys(world.sets.kernel[USER_SET], "added by hand")
        await world.manager.resync()
        assert not world.is_ready()


@pytest.mark.virtual
async def test_the_reply_ends_when_the_firewall_blocks_its_endpoint(monkeypatch):
    blocked = {}
    firewall = SimpleNamespace(
        enforce=AsyncMock(),
        prune=AsyncMock(),
        freeze=AsyncMock(),
        check=AsyncMock(return_value=[]),
        interfaces=list,
        retry=list,
        closed=blocked.copy,
    )
    monkeypatch.setattr(admin_world, "NameManager", partial(NameManager, firewall=firewall))
    async with World(documents()).writing() as world:
        await world.make_ready()
        blocked[CI] = "its rules cannot be loaded"
        world.enforce(replace(world.force))
        await world.manager.in_force()
        assert not world.is_ready()


@pytest.mark.virtual
@pytest.mark.parametrize("event", [the_caches_are_pruned, the_policy_changes, a_setting_for_answers_changes])
async def test_the_memory_of_ready_denials_is_freed(event):
    world = World(documents())
    for _ in range(2):
        world.send(DENIED)
    assert world.is_ready(DENIED)
    client = world.exchange.clients.find(world.source, stream=False)
    await event(world)
    assert not world.is_ready(DENIED)
    assert not client.denials


@pytest.mark.virtual
async def test_an_endpoint_that_leaves_takes_its_cache_of_replies_along():
    world = World(documents())
    former_cache = world.exchange.packets.of(CI)
    await the_endpoint_leaves_and_returns(world)
    assert world.exchange.packets.of(CI) is not former_cache


@pytest.mark.virtual
async def test_an_answer_keeps_its_element_if_it_arrives_during_the_search_for_another_name():
    world, address = World(documents("*.other.test:22")), addresses.from_text(ADDRESS)
    elements = world.opens(NAME, address)
    world.plan.kernel.acknowledged((), elements)
    world.learn(CI, NAME, ADDRESS)
    for number in range(STEP):
        world.learn(CI, f"n{number}.other.test", ADDRESS)
    world.caches.of(CI).release(names.from_text(NAME), address)

    steps = world.plan.review([(elements[0].spec, elements[0].key)], 100)
    assert [next(steps), next(steps)] == [([], []), ([], [])]  # before the search, and within it
    world.learn(CI, SIBLING, ADDRESS)
    assert not any(deletes for deletes, _ in steps)
