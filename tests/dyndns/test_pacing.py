"""How quickly a record follows a line that comes back, on virtual time with the real detector."""

from __future__ import annotations

import asyncio
from socket import AF_INET, AF_INET6
from unittest.mock import AsyncMock

import pytest
from helpers.dyndns.dyndns_world import OTHER, V4, V6, World, domain, gaps, minutes, packed

from dnsproxy.dyndns import pacing
from dnsproxy.dyndns.detect import Detector
from dnsproxy.dyndns.outcomes import Code
from dnsproxy.dyndns.sources import NoAddressError, echo, interface, router
from dnsproxy.util.http_client import Failure, Response, Trouble

pytestmark = pytest.mark.virtual

OTHER6 = "2a01:238:2::1"
SOURCES = "{ipv4: ['https://echo.test'], ipv6: ['https://echo.test']}"
IPV4_ONLY = domain(sources=SOURCES)
DUAL_STACK = domain(sources=SOURCES, families="[ipv4, ipv6]")
SERVICES = "'https://a.test', 'https://b.test'"
WITH_ROUTER = f"{{ipv4: [fritzbox, {SERVICES}], ipv6: [{SERVICES}]}}"


class Line:
    """The way to an echo service. A family without an address fails after `hang_time` seconds."""

    def __init__(self):
        self.addresses = {AF_INET: V4, AF_INET6: V6}
        self.hang_time = 0.0
        self.status = 200
        self.requests = 0

    async def fetch(self, question, *_):
        address = self.addresses[question.family]
        if address is None:
            await asyncio.sleep(self.hang_time)
            return Failure(Trouble.NETWORK, "cannot connect", sent=False)
        self.requests += 1
        await asyncio.sleep(0.1)
        return Response(self.status, {}, address.encode())

    async def ask_router(self, *_):
        if self.addresses[AF_INET] is None:
            raise NoAddressError("has no IPv4 address")
        return packed(self.addresses[AF_INET])


@pytest.fixture
def line(monkeypatch):
    made = Line()
    monkeypatch.setattr(echo, "fetch", made.fetch)
    monkeypatch.setattr(router, "ask", made.ask_router)
    # The real function reads this machine's addresses in a thread, which virtual time cannot wait for.
    monkeypatch.setattr(interface, "stable_address", AsyncMock(side_effect=lambda address: address))
    return made


@pytest.fixture
def world(line):
    return World(home=Detector())


@pytest.mark.parametrize("hang_time", [0, 9])
@pytest.mark.parametrize("outage", [0.5, 3, 10, 7200])
async def test_a_reconnect_is_published_at_once(world, line, outage, hang_time):
    line.hang_time = hang_time
    async with world.running(IPV4_ONLY):
        await minutes(20.1)  # The last answer is only some seconds old.
        line.addresses[AF_INET] = None
        world.sync.look_again()
        await asyncio.sleep(outage)
        line.addresses[AF_INET] = OTHER
        world.sync.look_again()
        await asyncio.sleep(0.3)
    assert world.sent() == [V4, OTHER]


@pytest.mark.parametrize("delay", [1, 45, 400])
async def test_a_line_that_comes_after_the_start_needs_no_event(world, line, delay):
    line.addresses[AF_INET] = None
    async with world.running(IPV4_ONLY):
        await asyncio.sleep(delay)
        line.addresses[AF_INET] = V4
        await asyncio.sleep(3)
    assert world.sent() == [V4]


@pytest.mark.exhaustive
@pytest.mark.parametrize("sources", [SOURCES, WITH_ROUTER, "{ipv4: [fritzbox]}"])
@pytest.mark.parametrize("hang_time", [0, 9])
async def test_a_line_behind_a_router_is_found_after_a_long_outage(world, line, sources, hang_time):
    line.hang_time = hang_time
    async with world.running(domain(sources=sources)):
        for number in range(3):
            await minutes(21)
            line.addresses[AF_INET] = None
            await asyncio.sleep(700 + 5 * number)
            line.addresses[AF_INET] = f"93.184.217.{number}"
            await asyncio.sleep(15)
            assert world.sent()[-1] == line.addresses[AF_INET]
    assert not any("CGNAT" in event.message for event in world.events)


async def test_a_provider_that_is_reachable_a_little_after_the_line_gets_its_update(world, line):
    line.addresses[AF_INET], world.provider.unreachable = None, Code.NETWORK
    async with world.running(IPV4_ONLY):
        await minutes(30)
        line.addresses[AF_INET] = V4
        await asyncio.sleep(8)
        world.provider.unreachable = None
        await asyncio.sleep(7)
    assert world.sent() == [V4]


async def test_sources_that_stay_unreachable_are_tried_at_the_interval_in_the_end(world, line, monkeypatch):
    monkeypatch.setattr(pacing, "OFFLINE_PERIOD", 900)
    line.addresses[AF_INET], line.hang_time = None, 9
    async with world.running(IPV4_ONLY):
        await minutes(30)
        searches = world.sync.checks.total()
        await minutes(60)
        assert world.sync.checks.total() - searches <= 12


async def test_old_answers_do_not_make_a_dead_line_look_like_a_carriers_nat(world, line):
    async with world.running(domain(sources=WITH_ROUTER, families="[ipv4, ipv6]")):
        await minutes(5.1)  # The services have answered some seconds ago.
        line.addresses = {AF_INET: None, AF_INET6: None}
        world.sync.wake_all()
        await minutes(1)
    assert world.sent() == [f"{V4},{V6}"]


async def test_an_address_that_is_usable_only_after_its_event_is_found(world, line):
    async with world.running(IPV4_ONLY):
        await minutes(21)
        world.sync.look_again()
        await asyncio.sleep(2)
        line.addresses[AF_INET] = OTHER
        await asyncio.sleep(4)
    assert world.sent() == [V4, OTHER]


async def test_polling_spares_a_service_that_answers_with_an_error(world, line):
    line.status = 429
    async with world.running(IPV4_ONLY):
        await minutes(60)
    assert line.requests <= 30 + 14


@pytest.mark.parametrize("has_event", [True, False])
@pytest.mark.parametrize("keeps_old_address", [True, False])
@pytest.mark.parametrize(("first", "second"), [(AF_INET, AF_INET6), (AF_INET6, AF_INET)])
async def test_a_family_that_comes_five_seconds_later_is_in_the_same_update(
    world, line, first, second, keeps_old_address, has_event
):
    async with world.running(DUAL_STACK):
        for number in (1, 2):
            await minutes(21)
            new = {AF_INET: f"93.184.217.{number}", AF_INET6: f"2a01:239:{number}::1"}
            line.addresses[first] = new[first]
            if not keeps_old_address:
                line.addresses[second] = None
            world.sync.look_again()
            await asyncio.sleep(5)
            line.addresses[second] = new[second]
            if has_event:
                world.sync.look_again()
            await asyncio.sleep(3)
            assert world.sent()[number:] == [",".join(new.values())]


async def test_a_family_that_does_not_change_delays_the_other_only_briefly(world, line):
    async with world.running(DUAL_STACK):
        await minutes(21)
        line.addresses[AF_INET6] = OTHER6
        world.sync.look_again()
        await asyncio.sleep(11)
    assert world.sent() == [f"{V4},{V6}", f"{V4},{OTHER6}"]


async def test_endless_changes_do_not_keep_a_search_from_ending():
    world = World()
    async with world.running(domain()):
        for _ in range(50):
            await asyncio.sleep(0.2)
            world.sync.look_again()
    assert world.sent() == [V4]


@pytest.mark.parametrize("code", [Code.BADAUTH, Code.ABUSE, Code.DNSERR])
async def test_a_change_of_address_ends_no_hold_and_no_halt(world, line, code):
    world.provider.replies = [code]
    async with world.running(IPV4_ONLY):
        for number in range(29):
            await minutes(1)
            line.addresses[AF_INET] = f"93.184.217.{number}"
            world.sync.look_again()
    assert world.sent() == [V4]


@pytest.mark.parametrize("code", [Code.TLS, Code.NETWORK])
async def test_an_attempt_that_sent_nothing_counts_for_no_limit(world, code):
    world.provider.unreachable = code
    async with world.running(IPV4_ONLY):
        await minutes(1)
    async with world.running(IPV4_ONLY):
        await minutes(2)
        assert (world.status().phase, world.status().last_code) == ("retrying", code.value)
        world.provider.unreachable = None
        await asyncio.sleep(11)
    assert world.sent() == [V4]
    assert world.reasons() == ["DynDnsUpdateFailed", "DynDnsUpdateCompleted"]


async def test_attempts_that_sent_nothing_do_not_shorten_the_next_hold(world):
    world.provider.out = Code.ABUSE
    async with world.running(IPV4_ONLY):
        await minutes(1)
        world.provider.unreachable = Code.NETWORK
        await minutes(70)
        world.provider.unreachable = None
        await minutes(130)
    assert gaps(world.times())[1] == pytest.approx(7200, abs=2)


async def test_a_forced_update_outlasts_an_attempt_that_sent_nothing(world):
    async with world.running(IPV4_ONLY):
        await minutes(21)
        world.provider.unreachable = Code.NETWORK
        world.sync.force("www")
        await asyncio.sleep(5)
        world.provider.unreachable = None
        await minutes(1)
    assert world.sent() == [V4, V4]


@pytest.mark.parametrize("status", [200, 429])
async def test_any_http_reply_ends_the_polling_although_another_source_is_silent(world, monkeypatch, status):
    asked = []

    async def fetch(question, *_):
        if "silent" in question.url:
            await asyncio.Event().wait()
        if "useless" in question.url:
            return Response(200, {}, b"hello")
        asked.append(world.now())
        return Response(status, {}, V4.encode())

    monkeypatch.setattr(echo, "fetch", fetch)
    sources = "{ipv4: ['https://silent.test', 'https://busy.test', 'https://useless.test']}"
    async with world.running(domain(sources=sources)):
        await minutes(15)
    assert gaps(asked) == pytest.approx([40, 70, 130, 250, 310], abs=1)
