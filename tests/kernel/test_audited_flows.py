"""Audit mode records each flow once, whenever it began."""

import asyncio
import socket
from contextlib import ExitStack
from itertools import count

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.embedded_router import (
    API,
    BYSTANDER,
    WWW,
    allowing,
    endpoint,
    policy_text,
    statements,
    with_daemon,
)
from helpers.router.firewall_world import again, connected

from dnsproxy.wire.addresses import to_text

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(600)]

SIX, ALIAS = "2606:2800::1", "30.0.0.1"
DNAT = f"""table ip aliases {{ chain prerouting {{
    type nat hook prerouting priority dstnat; ip daddr {ALIAS} dnat to {WWW}
}}; }}"""
MARKER_PORTS = count(2000)


def auditing(*entries, who="tenant"):
    return statements(policy_text(who, name=who, allow=entries, mode="audit"))


async def recorded(router):
    """Return how often each destination was audited, once all earlier reports have been read."""
    seen, port = router.proxy.exchange.seen, next(MARKER_PORTS)

    def has_marker():
        assert not router.reaches(API, port, source=BYSTANDER)
        return any(entry.port == port for entry in seen.connections("default/bystander"))

    await asyncio.to_thread(wait_for, has_marker, "the report of a later packet")
    audited = [entry for entry in seen.connections("default/tenant") if entry.audited]
    return {(to_text(entry.address), entry.protocol, entry.port): entry.times for entry in audited}


@with_daemon
async def test_old_and_new_flows_are_recorded_once(router):
    def open_flows(port):
        for address in (WWW, SIX, ALIAS):
            for protocol, number in ("tcp", 6), ("udp", 17):
                flow = stack.enter_context(connected(router.client, address, protocol, port))
                assert again(flow) == "web"
                flows[address, number, port] = flow

    flows = {}
    router.namespace.run("nft", DNAT)
    await router.publish([])
    with ExitStack() as stack:
        open_flows(1194)
        allowed = stack.enter_context(connected(router.client, API))
        await router.publish(auditing(API))
        open_flows(5060)
        assert {again(flow) for flow in (allowed, *flows.values()) for _ in range(20)} == {"web"}
        assert await recorded(router) == dict.fromkeys(flows, 1)
        await router.proxy.manager.resync()
        assert router.proxy.manager.drift == 0
        router.assert_saved_ruleset_loads()
        await router.publish(allowing(f"{WWW}:1194"))
        assert [again(flows[WWW, 17, port]) for port in (1194, 5060)] == ["web", "refused"]


@with_daemon
async def test_pings_and_unanswered_datagrams_are_one_flow_each(router):
    router.server.run("nft", "insert rule inet anywhere prerouting udp dport 514 drop")
    router.client.sysctl("net.ipv4.ping_group_range", "0 0")
    await router.publish(auditing())
    ping = router.client.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP))
    with ping, connected(router.client, WWW, "udp", 514) as syslog:
        for number in range(20):
            syslog.send(b"message")
            ping.sendto(b"\x08" + number.to_bytes(7), ("192.0.2.2", 0))
    assert await recorded(router) == {(WWW, 17, 514): 1, ("192.0.2.2", 1, 0): 1}


@with_daemon
async def test_a_second_audit_records_a_flow_that_was_refused_in_between(router):
    others = auditing(who="other")  # It keeps the sets with the notes in the kernel.
    endpoints = router.tenant, endpoint("other", "10.0.0.77")
    with connected(router.client, WWW, "udp", 1194) as flow:
        for policy, reply in (auditing(), "web"), (allowing(), "refused"), (auditing(), "web"):
            await router.publish([*policy, *others], endpoints=endpoints)
            assert again(flow) == reply
            assert bool(await recorded(router)) == (reply == "web")


def test_a_flow_that_began_while_the_daemon_was_down_is_recorded(router):
    async def send_until_recorded(router):
        async with asyncio.timeout(PATIENCE):
            while not await recorded(router):
                assert again(flow) == "web"
        return await recorded(router)

    router.run(lambda router: router.publish(auditing()))
    with connected(router.client, WWW, "udp", 1194) as flow:
        assert again(flow) == "web"
        assert router.run(send_until_recorded) == {(WWW, 17, 1194): 1}
