"""Whose UDP flows a change makes the daemon list. tests/e2e/test_traffic.py has the packets."""

import asyncio
import threading
from contextlib import nullcontext
from dataclasses import replace
from ipaddress import ip_network
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from helpers.engine.fakes import Writer
from helpers.patience import PATIENCE, soon
from helpers.pods.fake_cluster import background
from helpers.router.home import document

from dnsproxy.daemon.firewall import revocation
from dnsproxy.errors import KernelError
from dnsproxy.firewall.settings import Settings
from dnsproxy.linux import conntrack, flows, host, interfaces
from dnsproxy.namemanager.rejudge import Rejudge
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.rules.groups import Group
from dnsproxy.rules.peers import Access, Connections, Peers
from dnsproxy.rules.snapshot import InForce

HOST, GROUP = built_in_host(), Group("db", "the database")
A, B, C = (
    Endpoint("default", name, {}, (ip_network(f"10.0.0.{last}"),)) for last, name in enumerate("abc", 1)
)
MOVED = replace(A, prefixes=C.prefixes)


def rules(endpoints, members=()):
    """Return rules by which only B connects to the group."""
    to_group = Connections(opened=(Access(None, (), Peers(groups=(GROUP,))),))
    policy = SimpleNamespace(connections=lambda endpoint: to_group if endpoint is B else Connections())
    return InForce(policy, EndpointTable(endpoints, HOST), peers={GROUP: frozenset(members)})


@pytest.fixture
async def listings(monkeypatch):
    """A queue with what each pass lists: "all", or the last bytes of the clients' addresses."""
    queue, loop = asyncio.Queue(), asyncio.get_running_loop()

    def record(listing):
        loop.call_soon_threadsafe(queue.put_nowait, listing)
        return []

    monkeypatch.setattr(flows, "tracked", lambda _: record("all"))
    monkeypatch.setattr(flows, "opened_by", lambda _, clients: record({client[-1] for client in clients}))
    return queue


@pytest.mark.parametrize(
    ("versions", "keys", "expected"),
    [
        pytest.param([rules([A, B])], [A.key], {1}, id="other rules"),
        pytest.param([rules([A, B, C])], [C.key], {3}, id="came"),
        pytest.param([rules([A])], [], {2}, id="left"),
        pytest.param([rules([MOVED, B])], [A.key], {1, 3}, id="moved"),
        pytest.param([rules([MOVED, B]), rules([A, B])], [A.key], {1, 3}, id="moved and returned"),
        pytest.param([rules([A, B], [bytes(4)])], [], {2}, id="other peers"),
        pytest.param([rules([A, B], [bytes(4)]), rules([A, B])], [], {2}, id="a peer came and left"),
        pytest.param([rules([A, B, C]), rules([A, B])], [C.key], {3}, id="came and left"),
        pytest.param([rules([A, B])], [C.key], "all", id="left before it had a chain"),
        pytest.param([rules([A, B, replace(C, macs=(b"abcdef",))])], [C.key], "all", id="a machine"),
    ],
)
async def test_a_change_lists_the_flows_of_the_clients_that_it_touches(listings, versions, keys, expected):
    plan, changed = SimpleNamespace(force=rules([A, B])), Rejudge()
    async with background(revocation.follow(plan, Settings(), changed)):
        changed.set_for([])
        assert await soon(listings.get()) == "all"
        for version in versions:
            changed.on_switch(plan.force, version)
            plan.force = version
        changed.set_for(keys)
        assert await soon(listings.get()) == expected


async def test_an_address_that_an_endpoint_had_only_between_two_passes_is_listed(listings, monkeypatch):
    may_end = threading.Event()
    list_all = flows.tracked

    def list_slowly(protocol):
        found = list_all(protocol)
        assert may_end.wait(PATIENCE)
        return found

    monkeypatch.setattr(flows, "tracked", list_slowly)
    async with (
        Writer(document("Endpoint", "job", addresses=["10.0.0.1"])).running() as writer,
        background(revocation.follow(writer.plan, Settings(), writer.manager.rejudge)),
    ):
        assert await soon(listings.get()) == "all"
        for endpoints in [], [replace(writer.endpoint("job"), prefixes=B.prefixes)], []:
            writer.enforce(replace(writer.force, endpoints=EndpointTable(endpoints, writer.endpoints.host)))
            await writer.manager.in_force()
        may_end.set()
        assert await soon(listings.get()) == {1, 2}


async def test_flows_are_listed_again_when_the_chains_follow_only_after_a_pass(listings):
    before, after = rules([A, B]), rules([A])
    changed = Rejudge()
    async with background(revocation.follow(SimpleNamespace(force=after), Settings(), changed)):
        changed.set()
        assert await soon(listings.get()) == "all"
        changed.on_switch(before, after)  # Until now, B could open further flows.
        changed.set_for([])
        assert await soon(listings.get()) == {2}


async def test_all_flows_are_judged_again_without_a_change(listings, monkeypatch):
    monkeypatch.setattr(revocation, "SWEEP_LATEST", 0.05)
    changed = Rejudge()
    changed.set()
    async with background(revocation.follow(SimpleNamespace(force=rules([A])), Settings(), changed)):
        assert [await soon(listings.get()) for _ in range(3)] == ["all"] * 3


async def test_all_of_many_flows_are_marked_while_only_a_portion_is_in_memory(monkeypatch):
    count, marked, waiting = 3 * revocation.PORTION + 1, [], []
    done, loop = asyncio.Event(), asyncio.get_running_loop()

    def flows_of_a_stranger(_protocol):
        for number in range(count):
            waiting.append(number - len(marked))
            sent = flows.Direction(17, bytes([10, 9, 9, 9]), number, bytes([192, 0, 2, 1]), 443)
            yield flows.Tracked(sent, sent.reversed(), 0, b"")

    def set_mark(_sock, reply, *_arguments, **_options):
        marked.append(reply.port)
        if len(marked) == count:
            loop.call_soon_threadsafe(done.set)

    monkeypatch.setattr(flows, "tracked", flows_of_a_stranger)
    monkeypatch.setattr(flows, "set_mark", set_mark)
    monkeypatch.setattr(conntrack, "open_socket", nullcontext)
    monkeypatch.setattr(interfaces, "is_inside", lambda *_, **__: True)
    monkeypatch.setattr(host, "link_of", lambda _: "")
    changed = Rejudge()
    changed.set()
    async with background(revocation.follow(SimpleNamespace(force=rules([A])), Settings(), changed)):
        await soon(done.wait())
    assert marked == list(range(count))
    assert max(waiting) < revocation.PORTION


async def test_a_pass_that_conntrack_has_failed_is_repeated_without_another_change(listings, monkeypatch):
    plan, changed = SimpleNamespace(force=rules([A])), Rejudge()
    changed.set()
    with monkeypatch.context() as broken:
        broken.setattr(flows, "tracked", Mock(side_effect=KernelError("the list broke off")))
        with pytest.raises(KernelError):
            await revocation.follow(plan, Settings(), changed)
    async with background(revocation.follow(plan, Settings(), changed)):
        assert await soon(listings.get()) == "all"
