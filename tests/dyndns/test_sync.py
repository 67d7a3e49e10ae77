"""All records on virtual time: neighbours, restarts, a memory that fails, what people ask for."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest
from helpers.dyndns.dyndns_world import OTHER, PASSWORD, THIRD, V4, Disk, World, domain, gaps, kill, minutes
from helpers.engine.fakes import until
from structlog.testing import capture_logs

from dnsproxy.dyndns.domain import Missing, PasswordPlace
from dnsproxy.dyndns.outcomes import Code, Password
from dnsproxy.dyndns.record import TURN
from dnsproxy.dyndns.sync import UnknownDomainError
from dnsproxy.errors import Problem
from dnsproxy.util.hook import Heartbeat, Hook

pytestmark = pytest.mark.virtual

HOUR, DAY = 60, 24 * 60  # minutes


# --- one for all and none for the others


async def test_one_that_hangs_breaks_or_is_halted_delays_no_other():
    world = World()
    world.provider.deaf = {"a.example.de"}
    world.provider.passwords["b.example.de"] = "another"
    names = ["a", "b", "c", "d"]
    async with world.running(*(domain(name) for name in names)):
        await minutes(1)
        world.home.ipv4 = OTHER
        await minutes(6)
        for name in ("c", "d"):
            assert world.provider.records[f"{name}.example.de"] == (OTHER,)
        await minutes(HOUR)
        assert world.status("a.example.de").last_code == "timeout"
        assert world.status("b.example.de").phase == "halted"
        assert [title.split(":")[0] for title in world.sync.problems()] == [
            "Domain default/a", "Domain default/b",
        ]  # fmt: skip


async def test_a_fault_of_ours_in_one_record_ends_no_other_and_is_seen():
    world = World()
    find = world.home.find

    async def broken(search):
        if world.home.searches < 3:
            world.home.searches += 1
            raise KeyError(PASSWORD)
        return await find(search)

    world.home.find = broken
    async with world.running(domain("a"), domain("b")):
        await minutes(1)
        assert "internal error (KeyError in broken" in world.status("a.example.de").message
        await minutes(12)
        assert world.status("a.example.de").last_result is True
        assert world.status("b.example.de").last_result is True


@pytest.mark.exhaustive
@pytest.mark.parametrize("disk", [Disk(), None])
async def test_requests_of_many_records_are_spread_whatever_made_them_due(disk):
    """Also after the first five minutes without a disk, and after an address that changes for all."""
    world = World(disk=disk)
    async with world.running(*(domain(f"host{number}") for number in range(30))):
        await minutes(11)
        assert len(world.sent()) == 30
        world.home.ipv4 = OTHER
        world.sync.look_again()
        await minutes(3)
        times = sorted(at for at, *_ in world.provider.requests)
        assert world.sent().count(OTHER) == 30
        assert min(gaps(times)) >= 1


async def test_a_cancelled_task_ends_though_everything_hangs():
    world = World()
    world.provider.deaf = {"www.example.de"}
    task = world.start(domain())
    await minutes(1)
    task.cancel()
    started = world.now()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert world.now() - started < 2
    assert [each for each in asyncio.all_tasks() if each is not asyncio.current_task()] == []


# --- changes of the list


async def test_a_removed_record_stops_and_is_logged_and_the_others_go_on():
    world = World()
    async with world.running(domain("a"), domain("b")):
        await minutes(6)
        searches = world.home.searches
        with capture_logs() as logged:
            world.update(domain("b"))
            await asyncio.sleep(1)
        assert [line["task"] for line in logged] == ["dyndns a.example.de"]
        assert [view.domain.hostname for view, _ in world.sync.views()] == ["b.example.de"]
        assert world.home.searches == searches, "the other record was not restarted"
        world.home.ipv4 = OTHER
        await minutes(6)
    assert world.provider.records == {"a.example.de": (V4,), "b.example.de": (OTHER,)}


@pytest.mark.parametrize(
    ("trouble", "has_policy", "tries_again"),
    [("provider", True, True), ("address", True, True), ("address", False, False), (None, True, False)],
)
async def test_a_reload_retries_only_records_that_our_own_policy_may_have_blocked(
    trouble, has_policy, tries_again
):
    world = World()
    if trouble == "provider":
        world.provider.unreachable = Code.NETWORK
    if trouble == "address":
        world.home.ipv4 = None
    async with world.running(domain(), explain_denial=(lambda urls: "") if has_policy else None):
        await minutes(HOUR + 0.5)
        searches = world.home.searches
        world.update(domain())
        await asyncio.sleep(0.1)
        assert world.home.searches - searches == tries_again


async def test_waking_a_record_checks_only_that_one_and_ignores_unknown_names():
    world = World()
    async with world.running(domain("a"), domain("b")):
        await minutes(6)
        searches = world.home.searches
        world.sync.wake("a.example.de")
        world.sync.wake("unknown.example.de")
        await asyncio.sleep(1)
        assert world.home.searches == searches + 1


@pytest.mark.parametrize("is_running", [True, False])
async def test_a_record_continues_from_the_state_of_another_process(is_running):
    other, world = World(), World()
    other.provider.out = Code.NOHOST
    async with other.running(domain()):
        await minutes(1)
    halted = other.sync.states.get("www.example.de")

    async with world.running(*([domain()] if is_running else [])):
        await minutes(1)
        world.sync.restore("www.example.de", halted)
        if not is_running:
            world.update(domain())
        await minutes(1)
        assert world.status().phase == "halted"
        world.home.ipv4 = OTHER
        await minutes(HOUR)
    assert OTHER not in world.sent()


async def test_a_restored_record_starts_only_after_its_former_task_has_ended():
    world, steps = World(), []

    async def find(search):
        steps.append("search")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1)  # as if it closed a connection
            steps.append("end")

    world.home.find = find
    async with world.running(domain()):
        await asyncio.sleep(1)
        world.sync.restore("www.example.de", world.sync.states.get("www.example.de"))
        await asyncio.sleep(2)
        assert steps == ["search", "end", "search"]


@pytest.mark.parametrize("polls", [True, False])
async def test_a_new_record_without_an_address_retries_within_seconds_only_if_it_polls(polls):
    world = World()
    world.home.ipv4 = None
    async with world.running(domain(), polls=polls):
        await asyncio.sleep(9)
    assert (world.home.searches > 2) is polls


async def test_a_single_run_pauses_between_two_records_and_not_before_the_first():
    world = World()
    await kill(world.start(domain("a"), domain("b")))  # before it has begun
    started = world.now()
    await world.sync.once()
    [first], [second] = world.times("a.example.de"), world.times("b.example.de")
    assert first - started < TURN <= second - first


async def test_a_single_run_pauses_only_after_a_request():
    world = World()
    async with world.running(domain("a"), domain("b"), domain("c")):
        await minutes(1)
    await kill(world.start(domain("new"), domain("a"), domain("b"), domain("c")))  # before it has begun
    started = world.now()
    await world.sync.once()
    assert len(world.times("new.example.de")) == len(world.times("c.example.de")) == 1
    assert TURN <= world.now() - started < 3 * TURN  # The searches take time too.


# --- restarts


@pytest.mark.parametrize("broken", [True, False])
async def test_a_state_that_cannot_be_read_is_announced(broken):
    world = World(disk=Disk(broken=broken))
    async with world.running(domain()):
        await minutes(1)
    lost = [event.message for event in world.events if event.reason == "DynDnsStateLost"]
    assert lost == (["disk full"] if broken else [])


async def test_a_restart_sends_nothing_and_repeats_no_event():
    world = World()
    for _ in range(20):
        async with world.running(domain()):
            await minutes(7)
            world.boot = f"{world.boot}x"
    assert world.sent() == [V4]
    assert world.reasons() == ["DynDnsUpdateCompleted", "DynDnsUpdateSkipped"]


@pytest.mark.parametrize("code", [Code.BADAUTH, Code.ABUSE])
async def test_halts_and_holds_outlive_restarts_and_boots(code):
    world = World()
    world.provider.out = code
    for round_ in range(12):
        world.boot = f"boot {round_ // 2}"
        async with world.running(domain()):
            await minutes(0.9)
    assert world.sent() == [V4]
    assert len(set(world.reasons())) == 1
    assert code is Code.BADAUTH or len(world.events) == 1  # only a halt is told at each start


async def test_a_halted_record_is_told_of_at_each_start():
    world = World()
    world.provider.replies = [Code.NOTFQDN]
    for _ in range(3):
        async with world.running(domain()):
            await minutes(1)
    assert world.reasons() == ["DynDnsUpdateHalted"] * 3
    assert "DynDNS is not enabled" in world.events[-1].message


async def test_after_a_restart_a_halt_still_ends_with_another_password():
    world = World()
    world.provider.passwords["www.example.de"] = "right"
    for password in (PASSWORD, PASSWORD, "wrong", "wrong", "right"):
        async with world.running(domain(password=password)):
            await minutes(6)
    assert len(world.sent()) == 3
    assert world.status().last_result is True


async def test_the_disk_has_nothing_to_compare_guesses_of_a_password_with():
    """Two halts for the same password leave different rows, so no table of guesses fits."""
    kept = set()
    for _ in range(2):
        world = World()
        world.provider.out = Code.BADAUTH
        async with world.running(domain()):
            await minutes(1)
        kept.add(json.loads(world.disk.rows["dyndns/www.example.de"])["hold"]["password"])
    assert len(kept) == 2


async def test_killed_between_sending_and_storing_there_is_no_resend_at_once():
    world = World()
    task = world.start(domain())
    await until(lambda: world.provider.requests, 0.01)
    await kill(task)  # the provider has acted or not: nobody knows
    for _ in range(4):
        async with world.running(domain()):
            await minutes(1)
    assert len(world.sent()) == 1
    async with world.running(domain()):
        await minutes(6)
        assert world.sent() == [V4, V4]
        assert min(gaps(world.times())) >= 300
        await minutes(DAY)
        assert len(world.sent()) == 2


async def test_a_memory_that_breaks_in_its_own_way_ends_nothing():
    world = World()
    async with world.running(domain("a"), domain("b")):
        await minutes(6)

        async def remember(key, value):
            raise RuntimeError("cannot schedule new futures after shutdown")

        world.disk.remember = remember
        world.home.ipv4 = OTHER
        await minutes(6)
        assert world.sync.states.problem == "cannot schedule new futures after shutdown"
    assert world.sent() == [V4, V4]


@pytest.mark.exhaustive
@pytest.mark.parametrize("disk", [None, Disk(broken=True)])
async def test_where_nothing_can_be_stored_restarts_still_cannot_become_a_storm(disk):
    world = World(disk=disk)
    for _ in range(100):
        async with world.running(domain()):
            await minutes(0.5)
    assert world.sent() == []
    async with world.running(domain()):
        await minutes(DAY)
    assert world.sent() == ([V4] if disk is None else [])


async def test_where_the_attempt_cannot_be_stored_nothing_is_sent():
    """Otherwise the next start would know nothing of the request, and repeat it."""
    world = World()
    async with world.running(domain()):
        await minutes(HOUR)
        world.disk.broken = True  # it can be read and not written
        world.home.ipv4 = OTHER
        await minutes(6)
        assert "cannot be saved: disk full" in world.sync.problems()[0]
    world.disk.broken = False
    async with world.running(domain()):
        await minutes(1)
        world.disk.broken = True
        world.home.ipv4 = THIRD
        await minutes(HOUR)
        world.disk.broken = False
        await minutes(6)
        assert world.status().last_result is True
    assert world.sent() == [V4, OTHER, THIRD]
    assert min(gaps(world.times())) >= 300


async def test_an_attempt_that_was_not_stored_and_not_sent_leaves_no_doubt():
    world = World()
    async with world.running(domain()):
        await minutes(6)
        world.disk.broken, world.home.ipv4 = True, OTHER
        await minutes(6)
        world.disk.broken, world.home.ipv4 = False, V4
        world.update()
        await minutes(0.1)
        world.update(domain())
        await minutes(DAY)
    assert world.sent() == [V4]


async def test_what_cannot_be_read_may_have_been_a_request_of_a_moment_ago():
    world = World()
    async with world.running(domain()):
        await minutes(0.1)
    world.disk.broken = True
    task = world.start(domain())
    await asyncio.sleep(0)
    world.disk.broken = False  # it can be written and was not read
    await minutes(4)
    assert world.sent() == [V4]
    await minutes(2)
    assert world.sent() == [V4, V4]
    assert min(gaps(world.times())) >= 300
    await kill(task)


async def test_rows_of_hosts_that_are_long_gone_are_forgotten():
    world = World()
    async with world.running(domain("a"), domain("b")):
        await minutes(1)
    await minutes(8 * DAY)
    async with world.running(domain("a")):
        await minutes(1)
    assert list(world.disk.rows) == ["dyndns/a.example.de"]


async def test_rows_of_others_in_the_same_memory_are_left_alone():
    world = World(disk=Disk(rows={"other": b"x"}))
    async with world.running(domain()):
        await minutes(1)
    assert world.disk.rows["other"] == b"x"


# --- what people may do


async def test_force_sends_once_an_hour_at_most_however_often_it_is_pressed():
    world = World()
    async with world.running(domain()):
        await minutes(6)
        refusals = [world.sync.force("www.example.de") for _ in range(100)]
        assert refusals[0] is None
        assert all("less than an hour" in each for each in refusals[1:])
        await minutes(1)
        assert len(world.sent()) == 2
        for _ in range(DAY):
            world.sync.force("default/www")
            await minutes(1)
        assert len(world.sent()) <= 2 + 24
        assert min(gaps(world.times())[1:]) >= 3599.9


async def test_people_may_name_a_record_as_they_know_it_and_learn_what_there_is():
    world = World()
    async with world.running(domain()):
        await minutes(1)
        for name in ("www", "default/www", "WWW.example.de."):
            assert world.sync.resume(name) == "the record is not on hold"
        with pytest.raises(UnknownDomainError, match=r"configured domains: www\.example\.de"):
            world.sync.force("ww")


async def test_without_records_the_error_for_an_unknown_name_says_that_there_are_none():
    async with World().running() as sync:
        with pytest.raises(UnknownDomainError, match="configured domains: none"):
            sync.force("www")


async def test_a_fault_in_a_document_is_told_once_and_stays_a_problem_until_it_is_mended():
    world = World()
    fault = Problem("d.yaml", 1, 1, "spec.fqdn", "no")
    async with world.running(domain()):
        await minutes(6)
        for _ in range(3):
            world.update(domain(), faults=(fault,))
        assert world.sync.problems() == ["d.yaml:1:1: spec.fqdn: no"]
        world.update(domain())
        assert world.sync.problems() == []
        world.update(domain(), faults=(fault,))
    assert world.reasons().count("ConfigInvalid") == 2


async def test_a_heartbeat_follows_each_look_and_stops_with_them():
    world, beats = World(), []

    async def heartbeat(*, well):
        beats.append(well)
        raise OSError("not reached")

    async with world.running(domain("a"), domain("b"), heartbeat=heartbeat):
        await minutes(12)
        assert all(beats)
        assert 3 <= len(beats) <= 6
        world.home.ipv4 = None
        await minutes(6)
        assert beats[-1] is False
        heard = len(beats)
        world.home.find = asyncio.Event().wait  # hangs
        await minutes(1)
        assert len(beats) <= heard + 1


async def test_a_hook_hears_of_each_trouble_that_lasts_and_of_its_end():
    world = World(keys={"PW": Missing("the variable PW is not set")})

    async def hook(event):
        world.hooks.append(event.reason)

    async def after(length, *reasons):
        await minutes(length)
        heard, world.hooks = world.hooks, []
        assert heard == list(reasons)

    async with world.running(replace(domain(), password=PasswordPlace("env", "PW")), hook=hook):
        await after(6, "SecretMissing")
        world.keys["PW"] = Password(b"right")
        await after(6, "DynDnsUpdateCompleted")
        world.home.ipv4 = None
        await after(11 * HOUR)
        await after(2 * HOUR, "IpAddressLost")
        world.home.ipv4 = V4
        await after(6, "DynDnsRecovered")
        world.home.ipv4, world.provider.replies = OTHER, [Code.NINE_ONE_ONE, Code.ABUSE]
        await after(HOUR, "DynDnsUpdateBlocked")
        world.home.ipv4 = V4
        await after(HOUR, "DynDnsUpdateCompleted")


async def test_a_hook_hears_of_changes_and_halts_and_may_break_or_hang():
    world = World()

    async def hook(event):
        world.hooks.append(event.reason)
        if len(world.hooks) == 1:
            raise OSError("no such program")
        if len(world.hooks) == 2:
            await asyncio.Event().wait()

    async with world.running(domain(), hook=hook):
        await minutes(6)
        world.home.ipv4 = OTHER
        await minutes(6)
        world.home.ipv4, world.provider.out = THIRD, Code.NOHOST
        await minutes(11)
    assert world.hooks == ["DynDnsUpdateCompleted", "DynDnsUpdateCompleted", "DynDnsUpdateHalted"]
    assert world.sent() == [V4, OTHER, THIRD]


async def test_no_log_line_event_or_status_shows_the_token_of_a_hook_that_fails():
    world = World()
    url = "http://me:s3cret@127.0.0.1\N{FULLWIDTH SOLIDUS}s3cret"  # the parser's error quotes all of it
    with capture_logs() as logged:
        async with world.running(domain(), hook=Hook(url=url), heartbeat=Heartbeat(url)):
            await minutes(6)
            shown = [logged, world.events, world.status(), world.sync.problems()]
    assert {"a hook failed", "the heartbeat failed"} <= {line["event"] for line in logged}
    assert "s3cret" not in repr(shown)


async def test_a_publisher_that_breaks_counts_as_a_request():
    world = World()
    world.provider.replies = [RuntimeError("connection pool")]
    async with world.running(domain()):
        await minutes(4)
        assert world.sent() == [V4]
        assert world.status().last_code == "unknown"
        await minutes(2)
        assert world.sent() == [V4, V4]


async def test_many_records_at_a_start_are_spread():
    world = World()
    async with world.running(*(domain(f"host{number}") for number in range(50))):
        await minutes(5)
        starts = sorted(at for at, *_ in world.provider.requests)
        assert len(starts) == 50
        assert min(gaps(starts)) >= 1.9
