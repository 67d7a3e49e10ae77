"""When the manager repairs and collects, and what it reports about that."""

import asyncio
import re

import pytest
from helpers.engine.fakes import FakeSets, Writer
from helpers.router.home import document
from structlog.testing import capture_logs

from dnsproxy.cache.gc import Step
from dnsproxy.cache.zombies import Gone
from dnsproxy.errors import Cause, DnsproxyError, KernelError, SetError
from dnsproxy.namemanager import room, sweep
from dnsproxy.namemanager.agenda import LONGEST_PAUSE
from dnsproxy.namemanager.elements import SetSpec
from dnsproxy.namemanager.manager import FULL, LONG_COLLECTION, LONG_DOUBT
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual

CI = "default/ci"
ONE, TWO = bytes([20, 0, 0, 1]), bytes([20, 0, 0, 2])
HUB = SetSpec("inet", "fw4", "hub", 4, ports=False, ours=False)
WEB4 = SetSpec("inet", "dnsproxy", "web4", 4, ports=False, ours=True)
TO_HUB = {"name": "hub.example", "set": "4#inet#fw4#hub"}
NO_TIMERS = {"repair_interval": 1e6, "collect_interval": 1e6}


def rules(*allow):
    endpoint = document("Endpoint", "ci", addresses=["10.0.0.1"])
    return endpoint + document("EgressPolicy", "ci", endpointSelector={}, allow=["*.test", *allow])


def events(lines):
    return [line["event"] for line in lines]


def opened(writer):
    return {key for content in writer.in_kernel().values() for key in content}


async def learn(writer, name, *addresses):
    writer.ask(name, *addresses)
    await asyncio.sleep(0.05)


# Callers


@pytest.mark.parametrize("call", ["resync", "in_force", "collect"])
async def test_a_request_is_served_at_once(call):
    async with Writer(rules()).running() as writer:
        await asyncio.sleep(0.5)
        await asyncio.wait_for(getattr(writer.manager, call)(), 0.01)


@pytest.mark.parametrize("call", ["resync", "in_force", "collect"])
async def test_a_request_is_cancelled_when_the_manager_stops(call):
    async with Writer(rules()).running() as writer:
        writer.sets.stuck = asyncio.Event()
        await learn(writer, "www.test", ONE)
        request = asyncio.ensure_future(getattr(writer.manager, call)())
        await asyncio.sleep(0.01)
    await asyncio.sleep(0.01)
    assert request.cancelled()


async def test_new_rules_wake_the_manager():
    async with Writer(rules("more.example")).running() as writer:
        await learn(writer, "more.example", ONE)
        writer.swap(rules())
        await asyncio.sleep(0.01)
        assert opened(writer) == set()


async def test_the_end_of_a_take_over_repairs_and_collects_at_once():
    async with Writer(rules(), **NO_TIMERS).running() as writer:
        await learn(writer, "www.test", ONE)
        writer.manager.sharing.begin()
        await asyncio.sleep(100.5)
        repairs = writer.manager.repairs
        writer.manager.end_sharing()
        await asyncio.sleep(0.01)
        assert (writer.manager.repairs, opened(writer)) == (repairs + 1, set())


# Failures


async def test_a_bug_is_logged_once_and_no_element_is_trusted_after_it():
    async with Writer(rules()).running() as writer:
        await learn(writer, "www.test", ONE)
        writer.sets.trouble = lambda deletes, adds: KeyError("a bug")
        with capture_logs() as lines:
            await learn(writer, "www.test", TWO)
            assert writer.manager.status()["applied"] == 0
            await asyncio.sleep(5)
        assert events(lines) == ["unexpected error while writing to the kernel", "not enforcing; retrying"]


async def test_missing_sets_are_a_warning_and_an_error_only_if_the_repair_fails_too():
    async with Writer(rules()).running() as writer:
        await asyncio.sleep(0.5)
        writer.sets.trouble = lambda deletes, adds: SetError(Cause.SET_MISSING, "there is no set")
        with capture_logs() as lines:
            await learn(writer, "www.test", ONE)
        assert events(lines) == ["sets are missing; repairing", "not enforcing; retrying"]


async def test_a_set_that_cannot_be_read_is_not_reported_as_missing():
    async def read(spec):
        raise SetError(Cause.OTHER, "out of memory")

    async with Writer(rules(TO_HUB), FakeSets(kernel={HUB: {}})).running() as writer:
        await learn(writer, "hub.example", ONE)
        writer.sets.read = read
        with capture_logs() as lines, pytest.raises(SetError):
            await writer.manager.collect()
        assert events(lines) == ["not enforcing; retrying"]


async def test_an_instance_without_the_chains_pauses_between_writes_to_missing_sets():
    async with Writer(rules()).running() as writer:
        await writer.manager.governor.hand_over()
        errors = [SetError(Cause.SET_MISSING, "there is no set")] * 100
        writer.sets.trouble = lambda deletes, adds: errors.pop() if errors else None
        await learn(writer, "www.test", ONE)
        assert 1 <= writer.manager.status()["failures"] <= 5


async def test_a_failed_watch_for_changes_is_logged_and_tried_again_later():
    sets, errors = FakeSets(), [KernelError("no buffer space")] * 2
    watch = sets.foreign_change

    async def failing_watch():
        if errors:
            raise errors.pop()
        return await watch()

    sets.foreign_change = failing_watch
    with capture_logs() as lines:
        async with Writer(rules(), sets).running() as writer:
            await learn(writer, "www.test", ONE)
            assert events(lines) == ["cannot watch the sets for changes by other programs"]
            await asyncio.sleep(2 * LONGEST_PAUSE)
            sets.flush()
            await asyncio.sleep(1)
            assert opened(writer) == {ONE}


async def test_a_repair_that_keeps_failing_is_repeated_with_growing_pauses():
    async with Writer(rules()).running() as writer:
        writer.sets.rights = False
        with pytest.raises(DnsproxyError):
            await writer.manager.resync()
        await asyncio.sleep(5)
        assert 5 < writer.manager.repairs < 15


async def test_each_long_period_of_doubt_is_logged_once():
    async with Writer(rules()).running() as writer:
        await learn(writer, "www.test", ONE)
        with capture_logs() as lines:
            for _ in range(2):
                writer.sets.rights = False
                writer.manager.foreign_change()
                await asyncio.sleep(LONG_DOUBT + 5)
                writer.sets.rights = True
                await asyncio.sleep(LONGEST_PAUSE + 2)
        problems = [line["problem"] for line in lines if "cannot verify" in line["event"]]
        assert len(problems) == 2
        assert all(20 < int(re.search(r"for (\d+) s", problem)[1]) < 40 for problem in problems)


# Collections


async def test_a_long_collection_is_logged_with_its_duration():
    sets = FakeSets(kernel={HUB: {}})
    async with Writer(rules(TO_HUB), sets, **NO_TIMERS).running() as writer:
        writer.ask("hub.example", ONE)
        await asyncio.sleep(5)
        sets.read = lambda spec: asyncio.sleep(LONG_COLLECTION + 1, dict(sets.kernel[spec]))
        with capture_logs() as lines:
            await writer.manager.collect()
            await asyncio.sleep(0)
        assert events(lines) == ["finished removing expired addresses"]
        assert "has taken 61 s" in lines[0]["problem"]


@pytest.mark.parametrize(("is_forced", "judged"), [(True, {CI}), (False, set())])
async def test_connections_are_judged_again_unless_the_address_was_idle(is_forced, judged):
    async with Writer(rules(), zombies_per_endpoint=10, **NO_TIMERS).running() as writer:
        await learn(writer, "www.test", ONE)
        writer.manager.rejudge.take()
        await asyncio.sleep(100)
        await writer.manager.collect()
        if is_forced:
            list(writer.caches.expire(lambda _: True, writer.clock(), connections=True))
        for _ in range(3):
            await writer.manager.collect()
            writer.caches.passes.complete(writer.caches.passes.begin(), writer.clock())
        assert (opened(writer), writer.manager.rejudge.take()) == (set(), judged)


async def test_a_collection_reads_a_set_of_the_users_only_before_it_may_delete_from_it():
    sets = FakeSets(kernel={HUB: {ONE: "by hand"}})
    async with Writer(rules(TO_HUB), sets, **NO_TIMERS).running() as writer:
        await learn(writer, "www.test", TWO)
        reads = sets.reads
        with capture_logs() as lines:
            await writer.manager.collect()
        assert (sets.reads, lines) == (reads, [])
        await learn(writer, "hub.example", ONE)
        await asyncio.sleep(100)
        await writer.manager.collect()
        assert sets.kernel[HUB] == {ONE: "by hand"}


async def test_addresses_that_a_flood_drops_without_a_report_are_closed_unless_they_are_the_users():
    sets = FakeSets(kernel={HUB: {ONE: "by hand"}})
    async with Writer(rules(TO_HUB), sets, names_per_endpoint=4, **NO_TIMERS).running() as writer:
        await learn(writer, "first.test", bytes([20, 0, 0, 3]))
        await writer.manager.collect()
        await asyncio.sleep(5)
        await learn(writer, "hub.example", ONE)
        await asyncio.sleep(5)
        for number in range(100):
            writer.observe(f"n{number}.test", TWO)
        assert not writer.plan.places[CI].holds(from_text("hub.example"), ONE)
        await writer.manager.collect()
        assert (opened(writer), sets.kernel[HUB]) == ({TWO}, {ONE: "by hand"})


async def test_a_collection_logs_a_live_eviction_and_has_its_connections_judged():
    async with Writer(rules(), **NO_TIMERS).running() as writer:
        writer.manager.rejudge.take()
        pairs = [Gone(from_text("a.test"), ONE, "idle"), Gone(from_text("b.test"), TWO, "evicted live")]
        writer.collector.step = lambda now: Step({CI: pairs}, done=True)
        with capture_logs() as lines:
            await writer.manager.collect()
        assert [(line["address"], line["others"]) for line in lines] == [("20.0.0.2", 0)]
        assert writer.manager.rejudge.take() == {CI}


async def test_new_rules_do_not_wait_for_the_end_of_a_collection():
    async with Writer(rules("more.example"), **NO_TIMERS).running() as writer:
        await learn(writer, "more.example", ONE)
        await writer.manager.collect()
        seen = []

        def step(now):
            if not seen:
                writer.swap(rules())
            seen.append(opened(writer))
            return Step(done=len(seen) == 2)

        writer.collector.step = step
        await writer.manager.collect()
        assert seen == [{ONE}, set()]


async def test_a_set_that_stays_nearly_full_limits_the_leases_only_while_it_grows(monkeypatch):
    monkeypatch.setattr(room, "MANY_NAMES", 1)
    async with Writer(rules("two.example:80-81/TCP"), **NO_TIMERS).running() as writer:
        cache = writer.caches.of(CI)
        limit = cache.max_addresses
        await learn(writer, "two.example", ONE)
        await writer.manager.collect()
        monkeypatch.setattr(room, "URGENT", 1)
        await writer.manager.collect()
        assert cache.max_addresses == limit
        await learn(writer, "two.example", TWO)
        await writer.manager.collect()
        assert cache.max_addresses == limit // 2


async def test_a_full_set_gets_room_every_ten_seconds_and_no_extra_repairs():
    async with Writer(rules(), **NO_TIMERS).running() as writer:
        await learn(writer, "old.test", ONE)
        await asyncio.sleep(100)
        writer.manager.writer._largest = 1
        assert writer.caches.passes.demanded == 0
        await learn(writer, "new.test", TWO)
        await asyncio.sleep(1)
        assert (opened(writer), writer.caches.passes.demanded) == (set(), 1)

        await learn(writer, "new.test", TWO)
        await asyncio.sleep(1)
        writer.caches.of(CI).force(from_text("new.test"), writer.clock())
        await learn(writer, "newer.test", ONE)
        await asyncio.sleep(FULL - 3)
        assert opened(writer) == {TWO}
        await asyncio.sleep(3)
        assert opened(writer) == set()
        assert writer.manager.repairs == 1


async def test_a_nearly_full_set_is_collected_when_it_grows_and_after_each_scan(monkeypatch):
    for name, size in {"RELIEVED": 1, "FILLING": 2, "GROWTH": 1}.items():
        monkeypatch.setattr(room, name, size)
    async with Writer(rules(), **NO_TIMERS).running() as writer:
        passes = writer.caches.passes

        async def collections(*, scan=False):
            """Return the number of collections in the next seconds."""
            steps, step = [], writer.collector.step
            writer.collector.step = lambda now: steps.append(now) or step(now)
            if scan:
                passes.complete(passes.begin(), writer.clock())
            await asyncio.sleep(3)
            return len(steps)

        writer.ask("a.test", ONE)
        await writer.manager.collect()
        assert await collections(scan=True) == 0
        writer.ask("b.test", TWO)
        assert await collections() == 1
        assert await collections() == 0
        assert await collections(scan=True) == 1


# Routine repairs


@pytest.mark.parametrize("fault", ["none", "emptied", "late set", "changed"])
async def test_a_routine_repair_compares_everything_only_if_it_finds_a_fault(fault):
    sets = FakeSets(kernel={} if fault == "late set" else {HUB: {}})
    async with Writer(rules(TO_HUB), sets, collect_interval=1e6).running() as writer:
        await learn(writer, "www.test", ONE, TWO)
        await asyncio.sleep(200)
        writer.manager.rejudge.take()
        (content,) = writer.in_kernel().values()
        if fault == "emptied":
            content.clear()
        elif fault == "changed":
            del content[ONE]
        sets.kernel[HUB] = {}
        await asyncio.sleep(61)
        assert opened(writer) == {ONE, TWO}
        assert writer.manager.rejudge.is_set() == (fault != "none")


async def test_a_routine_repair_fills_an_emptied_set_before_its_turn(monkeypatch):
    monkeypatch.setattr(sweep, "BUDGET", 0)
    async with Writer(rules(), collect_interval=1e6).running() as writer:
        await learn(writer, "www.test", ONE)
        (content,) = writer.in_kernel().values()
        content.clear()
        await asyncio.sleep(61)
        assert opened(writer) == {ONE}


async def test_a_foreign_element_in_a_shared_set_is_deleted_and_counted():
    async with Writer(rules({"name": "hub.example", "set": "web"}), **NO_TIMERS).running() as writer:
        writer.sets.add(WEB4, ONE)
        await asyncio.sleep(1)
        assert (opened(writer), writer.manager.drift) == (set(), 1)


# Shared sets and new rules


async def test_a_set_that_rules_stop_naming_during_a_take_over_is_emptied_at_once():
    async with Writer(rules({"name": "hub.example", "set": "web"}), **NO_TIMERS).running() as writer:
        await learn(writer, "hub.example", ONE)
        writer.manager.sharing.begin()
        writer.swap(rules())
        await writer.manager.in_force()
        assert writer.sets.kernel[WEB4] == {}


async def test_a_set_that_new_rules_name_is_reported_at_once_if_it_has_the_wrong_type():
    sets = FakeSets(unfit={WEB4: SetError(Cause.MISMATCH, "it has the wrong type")})
    async with Writer(rules(), sets, **NO_TIMERS).running() as writer:
        writer.swap(rules({"name": "hub.example", "set": "web"}))
        await writer.manager.in_force()
        assert writer.manager.status()["failing"] == {str(WEB4): "it has the wrong type"}


async def test_a_shared_set_loses_the_addresses_of_a_revoked_name_without_being_read():
    kept, revoked = ({"name": name, "set": "web"} for name in ("kept.example", "revoked.example"))
    async with Writer(rules(kept, revoked), **NO_TIMERS).running() as writer:
        await learn(writer, "kept.example", ONE)
        await learn(writer, "revoked.example", TWO)
        reads = writer.sets.reads
        writer.swap(rules(kept))
        await writer.manager.in_force()
        assert (set(writer.sets.kernel[WEB4]), writer.sets.reads) == ({ONE}, reads)


async def test_a_set_that_new_rules_no_longer_name_loses_only_our_elements():
    sets = FakeSets(kernel={HUB: {ONE: "by hand"}})
    shared = {"name": "hub.example", "set": "web"}
    async with Writer(rules(TO_HUB, shared), sets, **NO_TIMERS).running() as writer:
        await learn(writer, "hub.example", ONE, TWO)
        writer.swap(rules())
        await writer.manager.in_force()
        assert (sets.kernel[HUB], opened(writer)) == ({ONE: "by hand"}, set())
        assert "web4" not in {spec.name for spec in writer.plan.kernel.sets()}


async def test_a_set_that_new_rules_name_is_created_and_cleared_at_once():
    async with Writer(rules(), **NO_TIMERS).running() as writer:
        writer.sets.kernel[WEB4] = {ONE: "old.example."}
        writer.swap(rules({"name": "hub.example", "set": "web"}))
        await writer.manager.in_force()
        assert writer.sets.kernel[WEB4] == writer.sets.kernel[WEB4._replace(name="web6", version=6)] == {}
