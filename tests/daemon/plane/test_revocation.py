"""Whose UDP flows a change makes the daemon list. tests/e2e/test_traffic.py has the packets."""

import asyncio
from dataclasses import replace
from ipaddress import ip_network
from types import SimpleNamespace

import pytest
from fake_cluster import background
from patience import soon

from dnsproxy.daemon.plane import revocation
from dnsproxy.firewall.settings import Settings
from dnsproxy.linux import flows
from dnsproxy.namemanager.rejudge import Rejudge
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.rules.groups import Group
from dnsproxy.rules.peers import Access, Connections, Peers
from dnsproxy.rules.snapshot import InForce

HOST, GROUP = built_in_host(), Group("db", "the database")
A, B, C = (
    Endpoint("default", name, {}, (ip_network(f"10.0.0.{last}"),)) for last, name in enumerate("abc", 1)
)


def rules(endpoints, members=()):
    """Return rules by which only B connects to the group."""
    to_group = Connections(opened=(Access(None, (), Peers(groups=(GROUP,))),))
    policy = SimpleNamespace(connections=lambda endpoint: to_group if endpoint is B else Connections())
    return InForce(policy, EndpointTable(endpoints, HOST), peers={GROUP: frozenset(members)})


@pytest.mark.parametrize(
    ("after", "keys", "expected"),
    [
        pytest.param(rules([A, B]), [A.key], {1}, id="other rules"),
        pytest.param(rules([A, B, C]), [C.key], {3}, id="came"),
        pytest.param(rules([A]), [], {2}, id="left"),
        pytest.param(rules([replace(A, prefixes=C.prefixes), B]), [A.key], {1, 3}, id="moved"),
        pytest.param(rules([A, B], [bytes(4)]), [], {2}, id="other peers"),
        pytest.param(rules([A, B]), [C.key], "all", id="came and left"),
        pytest.param(rules([A, B, replace(C, macs=(b"abcdef",))]), [C.key], "all", id="a machine"),
    ],
)
async def test_a_change_lists_the_flows_of_the_clients_that_it_touches(monkeypatch, after, keys, expected):
    listings, loop = asyncio.Queue(), asyncio.get_running_loop()

    def record(listing):
        loop.call_soon_threadsafe(listings.put_nowait, listing)
        return []

    monkeypatch.setattr(flows, "tracked", lambda _: record("all"))
    monkeypatch.setattr(flows, "opened_by", lambda _, clients: record({client[-1] for client in clients}))
    plan, changed = SimpleNamespace(force=rules([A, B])), Rejudge()
    async with background(revocation.follow(plan, Settings(), changed)):
        changed.set_for([])
        assert await soon(listings.get()) == "all"
        plan.force = after
        changed.set_for(keys)
        assert await soon(listings.get()) == expected


async def test_all_flows_are_judged_again_without_a_change(monkeypatch):
    listings, loop = asyncio.Queue(), asyncio.get_running_loop()

    def tracked(protocol):
        loop.call_soon_threadsafe(listings.put_nowait, protocol)
        return []

    monkeypatch.setattr(flows, "tracked", tracked)
    monkeypatch.setattr(revocation, "SWEEP_LATEST", 0.05)
    changed = Rejudge()
    changed.set()
    async with background(revocation.follow(SimpleNamespace(force=rules([A])), Settings(), changed)):
        assert [await soon(listings.get()) for _ in range(3)] == [revocation.UDP] * 3
