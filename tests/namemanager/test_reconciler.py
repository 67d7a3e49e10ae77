"""New rules beside repairs and answers, on virtual time."""

import asyncio
from dataclasses import replace
from functools import partial
from ipaddress import ip_network

import pytest
from helpers.engine.chains import IntactFirewall
from helpers.engine.fakes import FakeSets, Writer
from helpers.router.home import document

from dnsproxy.errors import DnsproxyError
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.sources.grants import TimedGrant

pytestmark = pytest.mark.virtual

NAMES = [f"e{number}" for number in range(100)]
DOCUMENTS = "".join(document("Endpoint", name, addresses=[f"10.0.0.{name[1:]}"]) for name in NAMES)
DOCUMENTS += document("EgressPolicy", "web", endpointSelector={}, allow=["*.test:443/TCP"])
ONE, TWO = bytes([20, 0, 0, 1]), bytes([20, 0, 0, 2])


class SlowFirewall(IntactFirewall):
    def __init__(self):
        self.free = asyncio.Event()
        self.free.set()
        self.error = None

    async def enforce(self, force):
        await self.free.wait()
        if self.error:
            raise self.error


def grant(writer, *names):
    timed = (TimedGrant(1, "default/e0", name, None, "", 900, 0, 0).for_policy() for name in names)
    writer.policy.grant({"default/e0": tuple(timed)})
    writer.manager.enforce(replace(writer.force))


async def learn_everywhere(writer):
    for _ in range(2):  # the second answer finds its address open
        for name in NAMES:
            writer.ask("www.test", ONE, who=name)
        await asyncio.sleep(0.05)


async def test_a_revocation_is_in_force_on_return_and_leaves_others_alone():
    async with Writer(DOCUMENTS).running() as writer:
        await learn_everywhere(writer)
        before, reads = writer.in_kernel(), writer.sets.reads
        grant(writer, "more.example")
        writer.ask("more.example", TWO, who="e0")
        await writer.manager.in_force()
        assert writer.in_kernel() != before
        grant(writer)
        await writer.manager.in_force()
        assert writer.in_kernel() == before
        assert writer.sets.reads == reads
        assert len(writer.plan.opened) == len(NAMES) - 1


async def test_a_repair_finishes_while_endpoints_come_and_go_and_holds_up_none():
    async with Writer(DOCUMENTS, FakeSets(delay=partial(asyncio.sleep, 0.005))).running() as writer:
        await learn_everywhere(writer)
        (lost,) = writer.opens("www.test", ONE, who=NAMES[-1])
        del writer.sets.kernel[lost.spec][lost.key]
        repair, changes = asyncio.ensure_future(writer.manager.resync()), 0
        while not repair.done() and changes < 1000:
            changes += 1
            newcomer = Endpoint("default", f"new{changes}", {}, (ip_network("10.1.0.1"),))
            writer.manager.enforce(replace(writer.force, endpoints=writer.endpoints.beside([newcomer])))
            await writer.manager.in_force()
        assert 5 < changes < 1000
        await repair
        assert writer.sets.has([lost])
        assert writer.manager.status()["failures"] == 0


async def test_only_answers_that_need_a_new_chain_wait_for_it():
    firewall = SlowFirewall()
    async with Writer(DOCUMENTS, firewall=firewall, hold=5).running() as writer:
        writer.plan.governs = lambda _: True
        firewall.free.clear()
        grant(writer, "more.example")
        granted = writer.ask("more.example", TWO, who="e0")
        await asyncio.sleep(0.1)
        others = [writer.ask("www.test", ONE, who=name) for name in ("e0", "e1")]
        await asyncio.sleep(1)
        assert sorted(writer.answers) == others
        firewall.free.set()
        await asyncio.sleep(0.1)
        assert writer.answers[granted].wire == b"answer"
        assert writer.unapplied() == []


async def test_an_unexpected_error_is_reported_and_ends_nothing():
    firewall = SlowFirewall()
    async with Writer(DOCUMENTS, firewall=firewall).running() as writer:
        firewall.error = KeyError("a bug")
        grant(writer, "more.example")
        with pytest.raises(DnsproxyError, match="a bug"):
            await writer.manager.in_force()
        number = writer.ask("www.test", ONE, who="e1")
        await asyncio.sleep(1)
        assert writer.answers[number].wire == b"answer"
        assert writer.manager.status()["state"] == "not enforcing"
        firewall.error = None
        await asyncio.sleep(11)
        assert writer.manager.status()["state"] == "enforcing"


@pytest.mark.parametrize("flushed", [False, True])
async def test_a_repair_keeps_an_evicted_address_that_may_have_a_connection(flushed):
    async with Writer(DOCUMENTS, names_per_endpoint=10, zombies_per_endpoint=10).running() as writer:
        for number in range(11):
            writer.ask(f"n{number}.test", bytes([20, 0, 0, number]), who="e0")
        await asyncio.sleep(0.1)
        if flushed:
            writer.sets.flush()
        await writer.manager.resync()
        assert [len(content) for content in writer.in_kernel().values()] == [11]


async def test_answers_that_were_queued_open_nothing_after_a_revocation():
    async with Writer(DOCUMENTS, FakeSets(delay=partial(asyncio.sleep, 0.005)), hold=5).running() as writer:
        before = writer.in_kernel()
        grant(writer, "*.example")
        await writer.manager.in_force()
        for number in range(100):
            addresses = (bytes([20, 1, number, last]) for last in range(100))
            writer.ask(f"n{number}.example", *addresses, who="e0")
        grant(writer)
        await writer.manager.in_force()
        await asyncio.sleep(30)
        assert writer.in_kernel() == before


async def test_a_full_set_is_no_problem_once_new_rules_have_made_room():
    async with Writer(DOCUMENTS).running() as writer:
        (element,) = writer.opens("www.test", ONE, who="e0")
        writer.sets.sizes[element.spec] = 1
        writer.ask("www.test", ONE, TWO, who="e0")
        await asyncio.sleep(0.05)
        assert writer.manager.status()["failing"]
        writer.swap(DOCUMENTS.replace("*.test", "api.test"))
        await writer.manager.in_force()
        assert not writer.manager.status()["failing"]


async def test_a_successor_is_ready_only_when_what_its_rules_revoke_is_closed():
    async with Writer(DOCUMENTS).running() as former:
        former.ask("www.test", ONE, who="e0")
        former.ask("api.test", TWO, who="e0")
        await asyncio.sleep(0.05)
    successor = Writer(DOCUMENTS.replace("*.test", "api.test"), former.sets)
    successor.manager.sharing.begin()
    async with successor.running():
        assert [list(content.values()) for content in successor.in_kernel().values()] == [["api.test."]]


async def test_an_answer_just_before_the_first_read_of_a_successor_gets_a_lease():
    async with Writer(DOCUMENTS).running() as former:
        former.ask("www.test", ONE, who="e0")
        await asyncio.sleep(0.05)
    successor = Writer(DOCUMENTS, former.sets)
    successor.manager.sharing.begin()
    async with successor.running():
        leases, zombies = successor.caches.of("default/e0"), successor.caches.zombies["default/e0"]
        assert (len(leases), len(zombies)) == (1, 0)
