"""Sets and limits after a set was full, conntrack was off, or the state was lost."""

import asyncio

import pytest
from helpers.engine.fakes import FakeSets, Writer
from helpers.router.home import document

from dnsproxy.namemanager import room
from dnsproxy.namemanager.elements import SetSpec
from dnsproxy.namemanager.plan import Plan
from dnsproxy.namemanager.user_sets import UserContent, with_mark
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual

CI, HOUR = "default/ci", 3600
HUB = SetSpec("inet", "fw4", "hub", 4, ports=False, ours=False)
TO_HUB = {"pattern": "*.test", "set": "4#inet#fw4#hub"}
ADDRESSES = [(0x14000000 + number).to_bytes(4) for number in range(600)]
ONE, TWO = ADDRESSES[:2]


def rules(*allow, **spec):
    selector = {"matchLabels": {"app": "ci"}}
    policy = document("EgressPolicy", "ci", endpointSelector=selector, allow=list(allow), **spec)
    return document("Endpoint", "ci", addresses=["10.0.0.1"]) + policy


async def learn(writer, addresses, domain="test", ttl=HOUR):
    for address in addresses:
        writer.ask(f"n{address.hex()}.{domain}", address, ttl=ttl)
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("cure", ["fewer ports", "the names expire"])
async def test_an_endpoint_whose_set_was_full_gets_its_limit_back(cure, monkeypatch):
    monkeypatch.setattr(room, "ROOMY", 800)
    async with Writer(rules("*.wide:8000-8255", "*.test:443/TCP")).running() as writer:
        writer.manager.writer._largest = 2_000
        await learn(writer, ADDRESSES[:5], "wide", ttl=60)
        await asyncio.sleep(2)
        assert writer.caches.of(CI).max_addresses < 100
        if cure == "fewer ports":
            writer.swap(rules("*.wide:443/TCP", "*.test:443/TCP"))
            await writer.manager.in_force()
        else:
            await asyncio.sleep(180)
        await learn(writer, ADDRESSES[300:])
        await writer.manager.collect()
        assert {key[:4] for keys in writer.in_kernel().values() for key in keys} >= set(ADDRESSES[300:])


@pytest.mark.parametrize(("size", "wanted"), [(1, 2), (20, 21), (7, 50), (333, 600)])
async def test_a_small_set_is_filled_as_far_as_it_can_be_and_then_whole_once_it_is_larger(size, wanted):
    sets = FakeSets(kernel={HUB: {}}, sizes={HUB: size})
    async with Writer(rules(TO_HUB), sets).running() as writer:
        await learn(writer, ADDRESSES[:wanted])
        for limit in (size, wanted):
            sets.kernel[HUB], sets.sizes[HUB] = {}, limit
            sets.changed.set()
            await asyncio.sleep(1)
            assert len(sets.kernel[HUB]) == limit
            assert bool(writer.manager.status()["failing"]) == (limit < wanted)
        assert writer.unapplied() == []


@pytest.mark.parametrize("comes_back", [True, False])
async def test_an_idle_address_keeps_its_grace_while_conntrack_is_off(comes_back):
    writer = Writer(rules("*.test"), zombies_per_endpoint=10, grace=24.0 * HOUR)
    zombies, passes = writer.caches.zombies[CI], writer.caches.passes
    zombies.add(from_text("a.test"), ONE, 0.0)
    for hour in range(1, 27):
        passes.observing = hour < 4 or (comes_back and hour > 5)
        if passes.observing:
            passes.complete(passes.begin(), hour * HOUR)
        writer.collect(hour * HOUR)
        assert len(zombies) == (hour < 24)


def behind_our_firewall(text):
    writer = Writer(text, zombies_per_endpoint=10)
    writer.plan = Plan(writer.force, caches=writer.caches, governs=lambda _: True)
    return writer


def adopt(writer, comment):
    """Let a start find one element in the user's set, and tell whether it is wanted then."""
    content = UserContent("inet dnsproxy")
    content.add_address(ONE, comment)
    list(writer.plan.adopt(HUB, content, writer.clock()))
    return writer.plan.is_wanted(HUB, ONE)


def marked(name):
    return with_mark(name, "inet dnsproxy", ONE)


@pytest.mark.parametrize(
    ("mode", "comment", "stays"),
    [
        pytest.param("sets", marked("a.test."), True, id="ours"),
        pytest.param("sets", marked("a.example."), False, id="not allowed"),
        pytest.param("sets", "a.test.", False, id="the user's"),
        pytest.param("enforce", marked("a.test."), False, id="it may be another client's"),
    ],
)
async def test_what_a_start_without_state_learns_from_a_set_of_the_users(mode, comment, stays):
    assert adopt(behind_our_firewall(rules(TO_HUB, mode=mode)), comment) == stays


@pytest.mark.parametrize("has_address", [True, False])
async def test_saved_rules_do_not_bring_back_the_former_address_of_a_followed_name(has_address):
    writer = behind_our_firewall(rules({"name": "a.test", "set": TO_HUB["set"], "follow": True}, mode="sets"))
    if has_address:
        writer.observe("a.test", TWO)
    assert not adopt(writer, marked("a.test."))
