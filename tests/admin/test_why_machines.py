"""`why` on a network where MAC addresses decide who a client is."""

from __future__ import annotations

from dataclasses import replace

import pytest
from helpers.commands.admin_world import World

from dnsproxy.admin.why import why
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.addresses import from_text

PAD = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: pad}
spec: {macs: ["02:00:00:00:00:05"]}
"""
KIDS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: kids}
spec: {addresses: [10.2.0.0/24]}
"""


async def test_a_lookup_for_a_network_is_not_that_of_an_unknown_client():
    world = World(f"{PAD}---{KIDS}")
    async with world.writing():
        found = await why(world.state, "a.test:443", "kids")
    # The server of this world has no socket, so a query that is forwarded fails in this way.
    assert "no upstream server can be reached" in found.answer
    assert world.exchange.counts["strangers"] == 0
    assert world.exchange.clients.last_stranger(lambda _: True, since=0) is None
    assert not world.exchange.clients.heard


MAC = bytes.fromhex("020000000001")
FILES = [
    ("kids.yaml", "clients: [10.2.0.0/24]\nallow: [a.test]"),
    ("lan.yaml", "clients: [10.0.0.0/8]\nallow: [b.test]"),
]


@pytest.mark.parametrize(
    ("ipv4", "advice"),
    [
        ("10.1.0.5", "# add fd00:1::5 to `clients` in lan.yaml, or"),
        ("10.2.0.5", "# add fd00:1::5 to `clients` in kids.yaml and lan.yaml, or"),
        ("192.168.0.5", "# add fd00:1::5 to `clients` in the file that is meant for it, or"),
        ("", "# add fd00:1::5 to `clients` in the file that is meant for it, or"),
    ],
)
async def test_an_unknown_address_is_advised_into_the_files_of_its_machine(ipv4, advice):
    world = World()
    endpoints, policy = load(FILES)
    world.enforce(replace(world.force, endpoints=endpoints, policy=policy))
    world.rulebook.machines.macs.update({from_text(each): MAC for each in ("fd00:1::5", ipv4) if each})
    async with world.writing():
        found = await why(world.state, "a.test", "fd00:1::5")
    assert found.advice.startswith(advice)
