"""One record on virtual time, against a provider and an address that do whatever they like."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace

import pytest
import structlog
from helpers.dyndns.dyndns_world import OTHER, PASSWORD, V4, V6, Disk, World, domain, gaps, minutes, packed
from helpers.variants import exhaustive_after

from dnsproxy.dyndns.domain import Missing, PasswordPlace
from dnsproxy.dyndns.outcomes import Code, Password, Reply, Why
from dnsproxy.dyndns.plan import RULES

pytestmark = pytest.mark.virtual

HOUR, DAY = 60, 24 * 60  # minutes


# --- the ordinary day


async def test_a_record_is_published_once_and_then_only_when_it_changes():
    world = World()
    async with world.running(domain()):
        await minutes(DAY)
        assert world.sent() == [V4]
        assert world.status().last_result  # it is as right as it can be on this line
        world.home.ipv4 = OTHER
        await minutes(5.1)
        assert world.sent() == [V4, OTHER]
        await minutes(DAY)
        assert world.sent() == [V4, OTHER]
    assert world.reasons() == [
        "DynDnsUpdateCompleted", "DynDnsUpdateSkipped",
        "IpAddressChanged", "DynDnsUpdateCompleted", "DynDnsUpdateSkipped",
    ]  # fmt: skip


async def test_both_families_go_in_one_request_ipv4_first():
    world = World()
    world.home.ipv6 = V6
    async with world.running(domain(families="[ipv6, ipv4]")):
        await minutes(1)
        world.home.ipv4 = OTHER
        await minutes(6)
    assert world.sent() == [f"{V4},{V6}", f"{OTHER},{V6}"]


async def test_a_family_that_cannot_be_found_keeps_its_record():
    world = World()
    world.home.ipv6 = V6
    async with world.running(domain(families="[ipv4, ipv6]")):
        await minutes(1)
        world.home.ipv6 = None
        await minutes(HOUR)
        assert world.sent() == [f"{V4},{V6}"]  # nothing else changed: nothing is sent
        world.home.ipv4 = OTHER
        await minutes(6)
        assert world.sent()[1:] == [f"{OTHER},{V6}"]
        assert world.status().last_result is False
        assert "no source responded" in world.status().message
    assert world.reasons().count("RetrieveExternalIpFailed") == 1


async def test_a_line_without_ipv6_publishes_ipv4_after_a_second_search():
    world = World()
    async with world.running(domain(families="[ipv4, ipv6]")):
        await asyncio.sleep(10)
        assert world.sent() == []  # IPv6 may come up a moment later than IPv4
        await minutes(1)
        assert world.sent() == [V4]
        world.home.ipv4 = OTHER
        await minutes(6)
        assert world.sent() == [V4, OTHER]
        assert "no source responded" in world.status().message
        world.home.ipv6 = V6
        await minutes(6)
    assert world.sent() == [V4, OTHER, f"{OTHER},{V6}"]


async def test_a_fixed_address_asks_nobody():
    world = World()
    async with world.running(domain(ipAddress=OTHER)):
        await minutes(DAY)
        assert world.status().mode == "Manual"
    assert world.sent() == [OTHER]
    assert world.home.searches == 0


async def test_a_search_is_told_what_was_accepted_last():
    world = World()
    async with world.running(domain()):
        await minutes(6)
    assert world.home.known[:2] == [(None, None), (packed(V4), None)]


# --- the address


async def test_a_search_that_fails_is_no_change_and_no_reason_to_send():
    world = World()
    async with world.running(domain()):
        await minutes(6)
        for _ in range(10):
            world.home.ipv4 = None
            await minutes(HOUR)
            assert world.status().last_result is False
            assert world.status().ip_address == V4
            world.home.ipv4 = V4
            await minutes(HOUR)
            assert world.status().last_result is True
    assert world.sent() == [V4]
    assert world.reasons().count("RetrieveExternalIpFailed") == 10


async def test_at_boot_without_a_network_the_first_searches_come_quickly():
    world = World()
    world.home.ipv4 = None
    async with world.running(domain()):
        await minutes(2)
        world.home.ipv4 = V4
        await minutes(2.1)
    assert world.sent() == [V4]


async def test_each_time_that_addresses_are_lost_the_first_searches_come_quickly():
    world = World()
    async with world.running(domain(interval=60)):
        for round_ in range(3):
            await minutes(61)
            world.home.ipv4 = None
            await minutes(61 + 120)
            world.sync.look_again()
            world.home.ipv4 = V4
            await minutes(1)
            await minutes(10)  # the polling after that change
            searches = world.home.searches
            world.home.ipv4 = None
            world.sync.wake_all()
            await minutes(4)
            assert world.home.searches - searches == 4, round_  # at once, after 30, 60 and 120 s
            world.home.ipv4 = V4
            await minutes(61)


async def test_a_slow_disk_makes_the_time_between_requests_longer_and_never_shorter():
    world = World()
    world.disk.delay = 40.0
    async with world.running(domain()):
        await minutes(1)
        assert world.sent() == [V4]
        world.disk.delay = 0.001
        for address in (OTHER, V4):
            world.home.ipv4 = address
            world.sync.look_again()
            await minutes(5.2)
    assert world.sent() == [V4, OTHER, V4]
    assert min(gaps(world.times())) >= 300


async def test_flapping_faster_than_the_spacing_costs_one_request_per_spacing_at_most():
    world = World()
    async with world.running(domain()):
        for _ in range(200):
            world.home.ipv4 = OTHER if world.home.ipv4 == V4 else V4
            world.sync.look_again()
            await minutes(0.3)
        await minutes(61)
        assert min(gaps(world.times())) >= 300
        assert world.provider.records["www.example.de"] == (world.home.ipv4,)


@pytest.mark.exhaustive
@pytest.mark.parametrize("families", ["[ipv4]", "[ipv4, ipv6]"])
async def test_two_lines_in_turn_cost_one_update_an_hour_and_are_told_of(families):
    world, phases = World(), set()
    world.home.ipv6 = V6
    async with world.running(domain(families=families)):
        for turn in range(24 * 6):
            world.home.ipv4 = OTHER if world.home.ipv4 == V4 else V4
            world.home.ipv6 = f"2a01:238:{turn + 2}::1"  # a new prefix each time
            await minutes(10)
            phases.add(world.status().phase)
        assert len(world.sent()) <= 5 + 24
        assert phases == {"in-sync", "flapping"}
        assert world.reasons().count("IpAddressFlapping") == 1
        await minutes(61)
        assert world.provider.records["www.example.de"][0] == world.home.ipv4


# --- replies, one of each kind (test_plan.py has all words)

WORDS = [
    # code, requests in a day, seconds until the second one, phase, the event of what follows
    (Code.BADAUTH, 1, None, "halted", "DynDnsUpdateHalted"),
    (Code.ABUSE, 5, 3600, "held", "DynDnsUpdateBlocked"),
    (Code.DNSERR, 7, 1800, "held", "DynDnsUpdateFailed"),
    (Code.TIMEOUT, 52, 300, "retrying", "DynDnsUpdateFailed"),
]


@pytest.mark.parametrize(("code", "requests", "second", "phase", "then"), WORDS)
async def test_a_word(code, requests, second, phase, then):
    world = World()
    world.provider.out = code
    async with world.running(domain()):
        await minutes(DAY)
        times, shown = world.times(), world.status()
        assert len(times) == requests
        if second is not None:
            assert times[1] - times[0] == pytest.approx(second, abs=2)
        assert (shown.phase, shown.last_code, shown.held_reason) == (phase, code.value, code.value)
        assert (shown.last_result, shown.ip_address) == (False, None)
        assert shown.consecutive_failures == requests
        assert (shown.held_until is None) is (second is None)
        assert RULES[code].advice in shown.message
        assert world.reasons() == [then]  # once, not 52 times
        assert world.sync.updates == {("www.example.de", code.value): requests}
        world.provider.out = None
        await minutes(DAY)
        if second is not None:
            assert world.status().last_result is True
        assert len(world.times()) == requests + (second is not None)


async def test_a_halt_ends_with_another_document_password_or_word_from_a_person():
    world = World()
    world.provider.passwords["www.example.de"] = "right"
    async with world.running(domain()):
        await minutes(DAY)
        world.home.ipv4 = OTHER  # no reason
        await minutes(DAY)
        assert len(world.times()) == 1
        world.update(domain(username="me"))
        await minutes(DAY)
        assert len(world.times()) == 2
        assert world.sync.resume("www") is None
        await minutes(DAY)
        assert len(world.times()) == 3
        world.update(domain(username="me", password="right"))
        await minutes(DAY)
        assert len(world.times()) == 4
        assert world.status().last_result is True
    assert world.reasons().count("DynDnsUpdateResumed") == 3
    assert world.reasons().count("DynDnsUpdateHalted") == 3


async def test_switching_a_record_off_and_on_ends_a_halt_too():
    world = World()
    world.provider.replies = [Code.NOTFQDN]
    async with world.running(domain()):
        await minutes(HOUR)
        world.update(domain(enabled="false"))
        await minutes(1)
        world.update(domain())
        await minutes(1)
        assert world.sent() == [V4, V4]


# --- passwords


async def test_a_secret_that_comes_later_is_taken_at_once():
    world = World()
    late = replace(domain(), password=Missing("the Secret default/s is missing or invalid"))
    async with world.running(late):
        await minutes(DAY)
        assert world.status().phase == "waiting-for-secret"
        assert "default/s" in world.status().message
        assert (world.sent(), world.home.searches, world.reasons()) == ([], 0, ["SecretMissing"])
        world.update(domain())
        await minutes(0.1)
        assert world.sent() == [V4]


async def test_a_password_in_a_file_is_read_for_each_pass():
    world = World(keys={"PW": Missing("the variable PW is not set")})
    world.provider.passwords["www.example.de"] = "right"
    async with world.running(replace(domain(), password=PasswordPlace("env", "PW"))):
        await minutes(12)
        assert world.sent() == []
        world.keys["PW"] = Password(b"wrong")
        await minutes(DAY)
        assert world.sent() == [V4]
        world.keys["PW"] = Password(b"right")
        await minutes(5.1)
        assert world.sent() == [V4, V4]
        assert world.status().last_result is True
        world.keys["PW"] = Password(b"other")  # what works is not tried again
        await minutes(DAY)
        assert world.sent() == [V4, V4]


# --- documents that change


async def test_a_host_that_goes_and_comes_keeps_its_spacing_and_what_was_accepted():
    for disk in (Disk(), None):
        world = World(disk=disk)
        async with world.running(domain()):
            await minutes(6)
            world.home.ipv4 = OTHER
            await minutes(6)
            before = world.sent()
            assert before == [V4, OTHER]
            for _ in range(20):
                world.update()
                await minutes(0.1)
                world.update(domain())
                await minutes(0.1)
            await minutes(HOUR)
            assert world.sent() == before


async def test_a_disabled_record_has_no_timer_and_no_result():
    world = World()
    async with world.running(domain()):
        await minutes(6)
        told = len(world.events)
        world.update(domain(enabled="false"))
        world.home.ipv4 = OTHER
        await minutes(DAY)
        shown = world.status()
        assert (shown.phase, shown.enabled, shown.last_result) == ("disabled", False, None)
        assert world.reasons()[told:] == ["DynDnsUpdateDisabled"]
        assert world.sent() == [V4]
        assert world.sync.force("www") == "the record is disabled"


@pytest.mark.parametrize(("code", "least"), [(Code.ABUSE, 3600), (Code.DNSERR, 1800)])
async def test_to_disable_and_enable_a_record_ends_no_hold_that_ends_by_itself(code, least):
    world = World()
    world.provider.out = code
    async with world.running(domain()):
        await minutes(1)
        world.update(domain(enabled="false"))
        await minutes(1)
        world.update(domain())
        await minutes(DAY)
        first, second, *_ = world.times()
        assert second - first >= least


async def test_an_edited_interval_counts_at_once():
    world = World()
    async with world.running(domain(interval=10_000)):
        await minutes(1)
        slow = world.status().next_run
        world.update(domain(interval=5))
        await minutes(1)
        assert world.status().next_run < slow
        searches = world.home.searches
        await minutes(HOUR)
        assert world.home.searches - searches == pytest.approx(12, abs=1)


async def test_what_was_looked_for_before_an_edit_is_not_published_after_it():
    world = World()
    async with world.running(domain()):
        await asyncio.sleep(0.2)  # the search is under way
        world.update(domain(enabled="false"))
        await minutes(HOUR)
    assert world.sent() == []


# --- clocks


@pytest.mark.parametrize("leap", [-400 * 86_400, -3600, 3600, 400 * 86_400])
async def test_the_wall_clock_may_leap_while_we_run_and_between_two_runs(leap):
    world = World()
    async with world.running(domain()):
        await minutes(6)
        world.wall_ahead += leap
        await minutes(HOUR)
        assert world.sent() == [V4]
        world.home.ipv4 = OTHER
        await minutes(5.1)
        assert world.sent() == [V4, OTHER]
    world.wall_ahead -= 2 * leap
    async with world.running(domain()):
        await minutes(0.1)
        world.home.ipv4 = V4
        await minutes(6)
        assert world.sent() == [V4, OTHER, V4]
        assert min(gaps(world.times())) >= 300


async def test_after_a_suspend_one_pass_comes_soon_and_only_one():
    world = World()
    async with world.running(domain(interval=600)):
        await minutes(2)
        before = world.home.searches
        world.wall_ahead += 8 * 3600  # the machine slept, and with it the monotonic clock
        await minutes(1.1)
        assert world.home.searches == before + 1
        await minutes(30)
        assert world.home.searches == before + 1


# --- secrets


@pytest.mark.parametrize("password", [PASSWORD, "p:@/#?%+&= äb", "%s %(a)s {0}"])
async def test_no_password_is_shown_anywhere(password):
    """Not even where our own code breaks with it in hand."""
    world = World()
    world.provider.replies = [ValueError(password), Code.BADAUTH]
    hooked, find = [], world.home.find

    async def broken(search):
        if world.home.searches == 1:
            world.home.searches += 1
            raise ValueError(password)
        return await find(search)

    world.home.find = broken

    async def hook(event):
        hooked.append(event)
        raise RuntimeError("hook")

    with structlog.testing.capture_logs() as logs:
        async with world.running(domain(password=password), hook=hook):
            for _ in range(10):
                await minutes(5)
                views = world.sync.views()
                shown = [status.model_dump_json() for _, status in views]
                text = repr([views, vars(world.sync), world.disk.rows, world.sync.problems(), shown])
                assert password not in text
    produced = repr([logs, world.events, [event.row() for event in world.events], hooked])
    assert "DynDnsUpdateHalted" in produced
    assert "checking a record failed" in produced
    assert password not in produced


@pytest.mark.parametrize("seed", exhaustive_after(1, range(3)))
async def test_the_record_is_right_within_one_interval_of_every_change(seed):
    world, chance = World(), random.Random(seed)
    async with world.running(domain(), chance=chance.random):
        await minutes(1)
        for number in range(100):
            world.home.ipv4 = f"93.184.217.{number}"
            await asyncio.sleep(300 + 2)  # the search and the request take a second
            assert world.provider.records["www.example.de"] == (world.home.ipv4,)
            await asyncio.sleep(chance.random() * chance.choice((1, 600)))
        assert len(world.sent()) == 101
        assert min(gaps(world.times())) >= 300


async def test_an_ipv4_address_that_has_become_a_carriers_is_not_sent_again():
    world = World()
    world.home.ipv6 = V6
    async with world.running(domain(families="[ipv4, ipv6]")):
        await minutes(6)
        world.home.ipv4, world.home.why, world.home.ipv6 = None, Why.REJECTED, "2a01:238:2::1"
        await minutes(6)
        world.home.ipv6 = "2a01:238:3::1"
        await minutes(6)
    assert world.sent() == [f"{V4},{V6}", "2a01:238:2::1", "2a01:238:3::1"]


async def test_a_family_that_is_added_and_not_there_does_not_freeze_the_other():
    world = World()
    async with world.running(domain()):
        await minutes(6)
        world.update(domain(families="[ipv4, ipv6]"))
        world.home.ipv4 = OTHER
        await minutes(6)
    assert world.sent() == [V4, OTHER]


async def test_ipv6_alone_never_lets_the_server_guess_ipv4():
    world = World()
    world.home.ipv6 = V6
    async with world.running(domain(families="[ipv6]")):
        await minutes(6)
    assert world.sent() == [V6]


@pytest.mark.parametrize("why", Why)
async def test_each_trouble_with_the_address_has_its_event(why):
    world = World()
    world.home.ipv4, world.home.why = None, why
    async with world.running(domain()):
        await minutes(DAY)
    assert world.reasons() == [why.value, "IpAddressLost"]
    assert world.sent() == []


async def test_an_address_that_comes_back_within_the_spacing_sends_nothing():
    world = World()
    async with world.running(domain()):
        await minutes(1)
        world.home.ipv4 = OTHER
        world.sync.look_again()
        await minutes(1)
        world.home.ipv4 = V4
        await minutes(HOUR)
    assert world.sent() == [V4]


@pytest.mark.parametrize("code", [Code.TOO_MANY, Code.SERVER_ERROR])
async def test_a_short_retry_after_does_not_end_the_growing_pauses(code):
    world = World()
    world.provider.replies = [Reply(code, retry_after=1.0)] * 300
    async with world.running(domain()):
        await minutes(DAY)
    assert len(world.sent()) == 7


async def test_a_server_that_stored_something_else_is_told_of_and_not_asked_again():
    world = World()
    world.provider.replies = [Reply(Code.GOOD, f"good {OTHER}", stored=(packed(OTHER),))]
    async with world.running(domain()):
        await minutes(DAY)
    assert world.sent() == [V4]
    assert world.reasons() == ["DynDnsUpdateCompleted", "DnsMismatch", "DynDnsUpdateSkipped"]
    assert world.events[1].message == f"sent {V4}, but the provider reports that it stored {OTHER}"


async def test_who_says_nochg_too_often_is_told_of():
    world = World()
    async with world.running(domain()):
        for address in (OTHER, V4, OTHER):
            world.provider.records["www.example.de"] = (address,)  # somebody else is faster
            world.home.ipv4 = address
            await minutes(11)
    assert world.reasons().count("DynDnsUpdateDelayed") == 1
    assert world.events[-2].message.startswith("the provider returned nochg three times")


async def test_another_host_user_or_endpoint_is_published_though_the_address_is_the_same():
    world = World()
    async with world.running(domain()):
        await minutes(11)
        world.update(replace(domain(), hostname="new.example.de", fqdn="new.example.de"))
        await minutes(0.1)
        assert world.times("new.example.de")
        world.update(replace(domain(), hostname="new.example.de", username="me"))
        await minutes(6)
        assert len(world.times("new.example.de")) == 2
        assert min(gaps(world.times("new.example.de"))) >= 300


async def test_disabling_makes_one_event_also_across_restarts():
    world = World()
    for _ in range(2):
        async with world.running(domain(enabled="false")):
            await minutes(20)
    assert world.reasons() == ["DynDnsUpdateDisabled"]


async def test_a_lost_state_makes_an_event():
    world = World()
    world.disk.broken = True
    async with world.running(domain()):
        await minutes(1)
    assert world.reasons() == ["DynDnsStateLost"]


async def test_five_minutes_count_from_the_end_of_a_slow_request():
    world = World()
    world.provider.delay = 25
    async with world.running(domain(ipAddress=V4)):
        await minutes(1)
        world.update(domain(ipAddress=OTHER))
        await minutes(10)
    assert gaps(world.times()) == [pytest.approx(325, abs=1)]
