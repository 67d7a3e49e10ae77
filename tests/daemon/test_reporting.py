"""What the daemon logs about its upstream servers, on virtual time."""

import asyncio

import pytest
from helpers.commands.admin_world import World
from helpers.pods.fake_cluster import background
from structlog.testing import capture_logs

from dnsproxy.daemon.reporting import watch_servers
from dnsproxy.proxy.upstream.servers import FAILURES, Routes, Server

pytestmark = pytest.mark.virtual


async def logged_after(*changes):
    """Return what is logged if the server's attributes change every few seconds."""
    world = World()
    with capture_logs() as entries:
        async with background(watch_servers(world.state)):
            for change in changes:
                if change == "replaced":
                    world.upstream.current = Routes([Server("192.0.2.54")], {})
                else:
                    vars(world.server).update(change)
                await asyncio.sleep(3.5)
    return entries


DOWN, UP = {"failures": FAILURES}, {"failures": 0}
LIMITING, RELAXED = {"declined_at": 1000.0}, {"declined_at": 0.0}


@pytest.mark.parametrize(
    ("changes", "events"),
    [
        ([UP], []),
        ([DOWN, UP], ["upstream does not answer", "upstream answers again"]),
        ([DOWN, "replaced"], ["upstream does not answer"]),
        ([LIMITING, RELAXED, LIMITING], ["upstream declines queries, as with a rate limit"] * 2),
    ],
)
async def test_each_change_of_a_server_is_logged_once(changes, events):
    assert [entry["event"] for entry in await logged_after(*changes)] == events


@pytest.mark.parametrize(
    ("attributes", "reason"),
    [
        ({}, "no answer"),
        ({"problem": "wrong certificate"}, "wrong certificate"),
        ({"may_loop": True}, "no answer; a query like ours came in, as in a DNS loop"),
    ],
)
async def test_the_reason_for_the_silence(attributes, reason):
    [entry] = await logged_after(DOWN | attributes)
    assert entry["reason"] == reason
