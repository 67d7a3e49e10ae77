"""The questions that the daemon asks its servers for `doctor`, on virtual time."""

import asyncio

import dns.message
import dns.rcode
import pytest
from helpers.commands.admin_world import World
from helpers.engine.fakes import CallSink

from dnsproxy.admin.upstreams import probe_all
from dnsproxy.proxy.upstream.servers import Channel

pytestmark = pytest.mark.virtual


@pytest.mark.parametrize(
    ("replies", "result"),
    [
        ([dns.rcode.NOERROR], "answer"),
        ([dns.rcode.SERVFAIL], "error"),
        ([None, dns.rcode.NOERROR], "answer"),
        ([None, None], "silence"),
    ],
)
async def test_a_server_gets_a_second_question_only_if_it_is_silent(replies, result):
    world, unused_replies = World(), list(replies)

    def reply(wire, _peer):
        if (rcode := unused_replies.pop(0)) is not None:
            response = dns.message.make_response(dns.message.from_wire(wire))
            response.set_rcode(rcode)
            asyncio.get_running_loop().call_later(
                0.5, world.exchange.answer, channel, response.to_wire(), 0.0
            )

    channel = Channel(world.server, CallSink(reply), stream=False)
    world.server.udp = [channel]
    world.server.test_result = "loop"  # of an earlier run
    [row] = await probe_all(world.state)
    assert (row.result, unused_replies, world.server.is_tested) == (result, [], False)
    assert bool(world.server.failures) == (result == "silence"), "only then does the daemon go on asking"


async def test_a_server_without_a_connection_is_silent():
    [row] = await probe_all(World().state)
    assert row.result == "silence"
