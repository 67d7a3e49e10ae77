"""How quickly a record follows a line that comes back, on virtual time with the real detector."""

from __future__ import annotations

import asyncio
from socket import AF_INET, AF_INET6

import pytest
from dyndns_world import OTHER, V4, V6, World, domain, gaps, minutes

from dnsproxy.dyndns.detect import Detector
from dnsproxy.dyndns.outcomes import Code
from dnsproxy.dyndns.sources import echo
from dnsproxy.util.http_client import Failure, Response, Trouble

pytestmark = pytest.mark.virtual

OTHER6 = "2a01:238:2::1"
SOURCES = "{ipv4: ['https://echo.test'], ipv6: ['https://echo.test']}"
IPV4_ONLY = domain(sources=SOURCES)
DUAL_STACK = domain(sources=SOURCES, families="[ipv4, ipv6]")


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


@pytest.fixture
def line(monkeypatch):
    made = Line()
    monkeypatch.setattr(echo, "fetch", made.fetch)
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
