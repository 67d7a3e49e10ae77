"""Endpoints that come and go while the proxy runs."""

from __future__ import annotations

import asyncio
import json
from math import inf

import pytest

from dnsproxy.errors import DnsproxyError, DocumentError
from dnsproxy.sources.api import MEMO, AddedEndpoints
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.addresses import from_text as address

pytestmark = pytest.mark.virtual

DECLARED, _ = load([("a.yaml", """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: tv}
spec: {addresses: [192.0.2.1]}
""")])  # fmt: skip


def document(name="ci", where="192.0.2.9"):
    return {
        "apiVersion": "dnsproxy/v1", "kind": "Endpoint",
        "metadata": {"name": name, "labels": {"app": "ci"}}, "spec": {"addresses": [where]},
    }  # fmt: skip


class World:
    """What the endpoints were at each change, and what is stored; time is that of the virtual loop."""

    def __init__(self, memo=None):
        self.memo = {} if memo is None else memo
        self.seen = []
        self.added = AddedEndpoints(self.enforce, self.remember, wall=asyncio.get_running_loop().time)
        self.added.restore(self.memo)

    async def enforce(self):
        self.seen.append(self.keys())

    async def remember(self, key, value):
        self.memo = {**self.memo, key: value} if value else {k: v for k, v in self.memo.items() if k != key}

    def keys(self):
        return [each.key for each in DECLARED.beside(self.added.current()).endpoints[2:]]


async def test_an_endpoint_is_there_until_its_time_is_over():
    world = World()
    task = asyncio.ensure_future(world.added.run())
    await world.added.add(document(), 600, DECLARED)
    await world.added.add(document("forever", "192.0.2.10"), inf, DECLARED)
    assert DECLARED.beside(world.added.current()).find(address("192.0.2.9")).labels == {"app": "ci"}
    await asyncio.sleep(599)
    assert world.keys() == ["default/ci", "default/forever"]
    await asyncio.sleep(2)
    assert world.keys() == ["default/forever"]
    assert await world.added.remove("default/forever")
    assert not await world.added.remove("default/forever")
    assert world.seen == [["default/ci"], ["default/ci", "default/forever"], ["default/forever"], []]
    task.cancel()


async def test_endpoints_outlive_a_restart_but_not_their_time():
    before = World()
    await before.added.add(document(), 600, DECLARED)
    await before.added.add(document("forever", "192.0.2.10"), inf, DECLARED)
    assert World(before.memo).keys() == ["default/ci", "default/forever"]
    await asyncio.sleep(601)
    after = World(before.memo)
    assert after.keys() == ["default/forever"]
    task = asyncio.ensure_future(after.added.run())
    await asyncio.sleep(2)
    assert [*after.memo] == [MEMO + "default/forever"]
    task.cancel()


async def test_a_change_that_cannot_be_stored_is_in_force_and_the_caller_is_told():
    async def refuse(key, value):
        raise DnsproxyError("the disk is full")

    world = World()
    await world.added.add(document(), 600, DECLARED)
    world.added._remember = refuse
    await world.added.add(document("forever", "192.0.2.10"), inf, DECLARED)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(world.added.run(), 700)
    await world.added.remove("default/forever")
    assert world.seen == [["default/ci"], ["default/ci", "default/forever"], ["default/forever"], []]


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (document("tv"), "default/tv is defined in a policy file: change it there"),
        (document(where="192.0.2.1"), "default/tv and default/ci both use the prefix 192.0.2.1/32"),
        (document(where="192.0.2"), "'192.0.2' is not an address or prefix"),
        (document(where="0.0.0.0"), "no machine has the address 0.0.0.0"),
    ],
)
async def test_an_endpoint_that_cannot_be_is_refused_and_changes_nothing(wrong, message):
    world = World()
    with pytest.raises(DocumentError) as caught:
        await world.added.add(wrong, inf, DECLARED)
    assert message in str(caught.value)
    assert (world.seen, world.memo) == ([], {})


async def test_a_document_that_comes_later_wins():
    world = World()
    await world.added.add(document(where="192.0.2.77"), inf, DECLARED)
    later, _ = load([("a.yaml", json.dumps(document("new", "192.0.2.77")))])
    table = later.beside(world.added.current())
    assert [each.key for each in table.endpoints] == ["default/host", "default/new"]


async def test_an_endpoint_that_a_document_has_replaced_is_in_nobodys_way():
    world = World()
    await world.added.add(document(where="192.0.2.77"), inf, DECLARED)
    later, _ = load([("a.yaml", json.dumps(document("new", "192.0.2.77")))])
    assert (await world.added.add(document("more", "192.0.2.78"), inf, later)).key == "default/more"
    with pytest.raises(DocumentError, match="default/more and default/else both use the prefix"):
        await world.added.add(document("else", "192.0.2.78"), inf, later)
