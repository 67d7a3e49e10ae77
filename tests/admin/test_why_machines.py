"""`why` on a network where MAC addresses decide who a client is."""

from __future__ import annotations

from helpers.commands.admin_world import World

from dnsproxy.admin.why import why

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
    assert world.exchange.clients.of(None) == []
    assert not world.exchange.clients.heard
