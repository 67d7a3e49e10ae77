"""The single writer, on virtual time: what waits, what is written together, what ends how."""

from __future__ import annotations

import asyncio
import json
import os
import re
from dataclasses import replace
from ipaddress import ip_network

import pytest
from helpers.engine.chains import IntactFirewall
from helpers.engine.fakes import FakeSets, Writer, until
from helpers.engine.keys import key_of
from structlog.testing import capture_logs

from dnsproxy.cache.zombies import Gone
from dnsproxy.errors import Cause, FirewallError, KernelError, RightsError, SetError
from dnsproxy.namemanager.agenda import SHORTEST_REST
from dnsproxy.namemanager.courier import TRANSACTION
from dnsproxy.namemanager.elements import SetSpec
from dnsproxy.namemanager.manager import LONG_COLLECTION, LONG_DOUBT, SILENCE, Requests
from dnsproxy.namemanager.patience import CALL_TIMEOUT
from dnsproxy.namemanager.plan import ANSWER_ELEMENTS
from dnsproxy.namemanager.writer import LARGEST
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.rules.grants import Grant
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.rules.peers import Rule
from dnsproxy.rules.snapshot import InForce
from dnsproxy.wire.addresses import from_text as address
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual

DEEP = bool(os.environ.get("DNSPROXY_DEEP"))
POLICY = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [192.0.2.10]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: web, labels: {app: web}}
spec: {addresses: [192.0.2.20]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  endpointSelector: {}
  allow:
  - {pattern: "*.example.com", ports: [443/TCP]}
  - {name: hub.example.org, ports: [443/TCP], set: "4#inet#fw4#hub"}
  resolve: ["*.lookup.test"]
"""
LATER = POLICY.replace("  resolve:", '  - {pattern: "*.lookup.test", ports: [80/TCP]}\n  resolve:')
ONE, TWO, THREE = (address(f"93.184.216.{number}") for number in (34, 35, 36))
PORT4 = SetSpec("inet", "dnsproxy", "ep.default.ci.port4", 4, ports=True, ours=True)
WEB4 = SetSpec("inet", "dnsproxy", "ep.default.web.port4", 4, ports=True, ours=True)
HUB = SetSpec("inet", "fw4", "hub", 4, ports=False, ours=False)


def milliseconds(number):
    async def delay():
        await asyncio.sleep(number / 1000)

    return delay


def keys(*addresses, port=443):
    return {key_of(each, 6, port) for each in addresses}


def fresh(count, first=0):
    return [bytes((93, 1, number >> 8, number & 255)) for number in range(first, first + count)]


async def settled(writer):
    """Run until the first repair is done."""
    async with writer.running():
        pass


def sets_with_hub(**settings):
    return FakeSets(kernel={HUB: {}}, **settings)


# Holding


async def test_an_answer_leaves_when_the_kernel_has_acknowledged_and_not_before():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        number = writer.ask("www.example.com", ONE)
        await asyncio.sleep(0.008)
        assert writer.sets.has(writer.opens("www.example.com", ONE))
        assert writer.answers == {}
        await asyncio.sleep(0.004)
        answer = writer.answers[number]
        assert answer.wire == b"answer"
        cause, held = writer.ends[number]
        assert cause == ""
        assert held == pytest.approx(0.010)
        assert (writer.manager.status()["holds"], writer.manager.status()["released"]) == (1, 1)


async def test_a_second_answer_with_the_same_address_waits_for_the_write_in_flight():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        writer.ask("www.example.com", ONE)
        await asyncio.sleep(0.007)
        second = writer.ask("www.example.com", ONE)
        assert second not in writer.answers
        await asyncio.sleep(0.1)
        assert writer.unapplied() == []
        assert writer.answers[second].held
        third = writer.ask("www.example.com", ONE)
        assert not writer.answers[third].held
        assert len(writer.sets.transactions) == 1


async def test_what_arrives_during_a_batch_is_the_next_batch():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.001)
        for number, one in enumerate(fresh(50)):
            writer.ask(f"n{number}.example.com", one, who="web" if number % 2 else "ci")
        await asyncio.sleep(0.03)
        assert [len(adds) for _, adds in writer.sets.transactions] == [1, 50]
        assert writer.manager.status()["batches"] == 2
        assert writer.manager.status()["elements"] == 51
        assert len(writer.answers) == 51


async def test_a_batch_is_cut_into_transactions_of_a_thousand():
    async with Writer(POLICY, sets_with_hub()).running() as writer:
        for number in range(5):
            writer.ask(f"many{number}.example.com", *fresh(500, 500 * number))
        await asyncio.sleep(0.05)
        assert [len(adds) for _, adds in writer.sets.transactions] == [1000, 1000, 500]
        assert writer.unapplied() == []
        assert len(writer.answers) == 5


async def test_the_sets_of_a_grant_that_is_over_are_not_asked_for():
    """The firewall deletes them with the rules of the grant; a question for each would take long."""

    class Asked(FakeSets):
        async def read(self, spec):
            assert spec in self.kernel
            return await super().read(spec)

    async with Writer(POLICY, Asked(kernel={HUB: {}})).running() as writer:
        writer.plan.governs = lambda _: True
        rule = Rule("grant 1", "", "new.test", "", 1, cnames=True)
        grant = match_pattern("new.test"), Grant(rule, None, (), (), until=500)
        writer.policy.grant({None: (grant,)})
        writer.enforce(replace(writer.force))
        number = writer.ask("new.test", ONE)
        await writer.manager.resync()
        assert writer.answers[number].applied
        (spec,) = [spec for spec, content in writer.in_kernel().items() if spec.until]
        writer.policy.grant({})
        writer.enforce(replace(writer.force))
        del writer.sets.kernel[spec]
        await writer.manager.resync()
        assert not any(spec.until for spec in writer.plan.kernel.sets())


async def test_what_a_waiter_waits_for_is_added_even_if_its_name_was_dropped_meanwhile():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.001)
        dropped = writer.ask("b.example.com", TWO)
        writer.caches.of("default/ci").force(from_text("b.example.com"), 2000.0)
        await asyncio.sleep(0.03)
        assert writer.answers[dropped].applied
        await writer.manager.collect()
        assert set(writer.sets.kernel[PORT4]) == keys(ONE)


async def test_a_client_that_does_not_wait_takes_no_write_with_it():
    sets = sets_with_hub(stuck=asyncio.Event())
    sets.stuck.set()
    async with Writer(POLICY, sets).running() as writer:
        sets.stuck.clear()
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.001)
        gone = writer.ask("b.example.com", TWO)
        await asyncio.sleep(0.2)
        assert writer.answers[gone].wire == b"refusal"
        sets.stuck.set()
        await asyncio.sleep(0.01)
        assert set(sets.kernel[PORT4]) == keys(ONE, TWO)


# Deadlines


@pytest.mark.parametrize(("release", "wire"), [(False, b"refusal"), (True, b"answer")])
async def test_a_hold_ends_on_time_while_a_transaction_hangs(release, wire):
    sets = sets_with_hub(stuck=asyncio.Event())
    sets.stuck.set()
    async with Writer(POLICY, sets, release=release).running() as writer:
        sets.stuck.clear()
        first = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.05)
        second = writer.ask("b.example.com", TWO)
        await asyncio.sleep(0.2)
        assert [writer.answers[each].wire for each in (first, second)] == [wire, wire]
        assert writer.ends[first] == ("hold timeout", pytest.approx(0.1))
        assert writer.ends[second] == ("hold timeout", pytest.approx(0.1))
        assert writer.manager.status()["timeouts"] == 2
        assert writer.manager.status()["released"] == 0


async def test_a_transaction_that_never_ends_counts_as_failed_and_leads_to_a_repair():
    sets = sets_with_hub(stuck=asyncio.Event())
    sets.stuck.set()
    async with Writer(POLICY, sets).running() as writer:
        sets.stuck.clear()
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(CALL_TIMEOUT + 0.01)
        assert writer.manager.status()["failures"] == 1
        assert writer.manager.status()["state"] == "not enforcing"
        assert "no reply from the kernel" in writer.manager.problem
        sets.stuck.set()
        await asyncio.sleep(6)
        assert writer.manager.status()["state"] == "sets only"
        assert set(sets.kernel[PORT4]) == keys(ONE)


# Trouble with single sets


async def test_a_full_set_fails_alone_and_its_holds_end_at_once():
    sets = sets_with_hub(sizes={PORT4: 1}, delay=milliseconds(1))
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.01)
        fine = [writer.ask("b.example.com", one, who="web") for one in fresh(20)]
        full = writer.ask("b.example.com", TWO)
        await asyncio.sleep(0.02)
        assert writer.answers[full].wire == b"refusal"
        assert writer.ends[full][0] == "set refused"
        assert all(writer.answers[each].applied for each in fine)
        assert writer.manager.status()["failing"] == {str(PORT4): f"set {PORT4} is full"}
        assert writer.manager.status()["state"] == "sets only"
        assert (writer.manager.status()["refused"], writer.manager.status()["timeouts"]) == (1, 0)
        again = writer.ask("c.example.com", THREE)
        other = writer.ask("c.example.com", THREE, who="web")
        await asyncio.sleep(0.02)
        assert writer.answers[again].wire == b"refusal"
        assert writer.answers[other].applied


async def test_a_full_set_that_gets_room_is_filled_again_by_itself():
    sets = sets_with_hub(sizes={PORT4: 1})
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.01)
        writer.ask("b.example.com", TWO)
        await asyncio.sleep(1)
        assert len(sets.kernel[PORT4]) == 1
        sets.sizes[PORT4] = 10
        with capture_logs() as lines:
            await asyncio.sleep(61)
        assert set(sets.kernel[PORT4]) == keys(ONE, TWO)
        assert writer.manager.writer.failing == {}
        assert [line["event"] for line in lines] == ["a set is enforced again"]


@pytest.mark.parametrize("trouble_lasts", [0.5, 20])
async def test_a_revocation_that_the_kernel_refuses_is_repeated_with_growing_pauses(trouble_lasts):
    sets = sets_with_hub()
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(1)
        sets.trouble = lambda deletes, adds: SetError(Cause.OTHER, "out of memory")
        for port in range(80, 90):
            writer.swap(POLICY.replace('com", ports: [443', f'net", ports: [{port}'))
            await asyncio.sleep(trouble_lasts / 10)
        assert set(sets.kernel[PORT4]) == keys(ONE)
        sets.trouble = lambda deletes, adds: None
        await asyncio.sleep(trouble_lasts * 1.5)
        assert (sets.kernel[PORT4], writer.manager.status()["failing"]) == ({}, {})
        assert writer.manager.repairs < 15


async def test_a_missing_set_is_reported_also_while_a_repair_tries_it_again():
    sets = FakeSets(delay=milliseconds(20))  # without the user's set
    async with Writer(POLICY, sets).running() as writer:
        repairs_before = writer.manager.repairs
        while writer.manager.repairs < repairs_before + 3:
            assert writer.manager.status()["failing"]
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("moment", range(10, 200, 20))
@pytest.mark.parametrize("cause", [Cause.TABLE_MISSING, Cause.SET_MISSING, Cause.MISMATCH])
async def test_an_unusable_set_is_no_error_once_its_policy_is_gone_even_during_a_repair(cause, moment):
    sets = FakeSets(delay=milliseconds(20), unfit={HUB: SetError(cause, cause.value)})
    async with Writer(POLICY, sets).running() as writer:
        repairs_before = writer.manager.repairs
        while writer.manager.repairs == repairs_before:
            assert writer.manager.status()["failing"]
            await asyncio.sleep(0.001)
        await asyncio.sleep(moment / 1000)
        writer.swap(re.sub(r"4#\w+#\w+#\w+", "ours", POLICY))
        await writer.manager.in_force()
        assert writer.manager.status()["failing"] == {}


async def test_a_refused_revocation_does_not_wait_for_the_long_pauses_of_another_set():
    sets = FakeSets()  # without the user's set
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(100)
        sets.trouble = lambda deletes, adds: SetError(Cause.OTHER, "out of memory")
        writer.swap(POLICY.replace("*.example.com", "*.example.net"))
        await asyncio.sleep(1)
        assert set(sets.kernel[PORT4]) == keys(ONE)
        sets.trouble = lambda deletes, adds: None
        await asyncio.sleep(2)
        assert sets.kernel[PORT4] == {}


async def test_sets_that_misfit_at_the_start_leave_the_others_working():
    error = SetError(Cause.MISMATCH, f"set {PORT4} has type ipv4_addr")
    sets = sets_with_hub(unfit={PORT4: error})
    with capture_logs() as lines:
        async with Writer(POLICY, sets).running() as writer:
            bad, good = writer.ask("a.example.com", ONE), writer.ask("a.example.com", ONE, who="web")
            await asyncio.sleep(30)
            assert writer.answers[bad].wire == b"refusal"
            assert writer.answers[good].applied
            assert writer.manager.status()["failing"] == {str(PORT4): str(error)}
            assert sets.kernel.keys() == {*tuple(writer.plan.kernel.required)} - {PORT4}
            assert writer.manager.repairs < 15
    assert [line["event"] for line in lines] == ["a set is not enforced"]


async def test_a_set_of_the_users_may_come_later():
    sets = FakeSets()
    async with Writer(POLICY, sets).running() as writer:
        early = writer.ask("hub.example.org", ONE)
        other = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.05)
        assert writer.ends[early][0] == "set refused"
        assert writer.answers[other].applied
        assert list(writer.manager.status()["failing"]) == [str(HUB)]
        sets.kernel[HUB] = {}
        sets.changed.set()
        await asyncio.sleep(1)
        assert set(sets.kernel[HUB]) == {ONE}
        assert writer.manager.writer.failing == {}
        late = writer.ask("hub.example.org", TWO)
        await asyncio.sleep(0.05)
        assert writer.answers[late].applied


INTERVAL = SetError(Cause.MISMATCH, f"set {HUB} has type ipv4_addr, flags interval")


async def test_a_set_that_misfits_gets_no_element_and_its_answers_are_refused():
    sets = sets_with_hub(unfit={HUB: INTERVAL})
    async with Writer(POLICY, sets, collect_interval=10).running() as writer:
        number = writer.ask("hub.example.org", ONE)
        other = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.05)
        assert writer.ends[number] == ("set refused", pytest.approx(0, abs=0.01))
        assert writer.answers[other].applied
        await asyncio.sleep(200)
        assert sets.kernel[HUB] == {}
        assert {each.spec for deletes, adds in sets.transactions for each in (*deletes, *adds)} == {PORT4}


async def test_a_set_that_a_new_policy_names_is_checked_before_it_gets_an_element():
    sets = sets_with_hub(unfit={HUB: INTERVAL}, delay=milliseconds(1), counts=False)
    async with Writer(POLICY.replace(', set: "4#inet#fw4#hub"', ""), sets).running() as writer:
        writer.manager.foreign_change()
        await until(lambda: sets.reads > 4, 0.001)  # in the middle of a repair
        writer.swap(POLICY)
        number = writer.ask("hub.example.org", ONE)
        await asyncio.sleep(1)
        assert writer.ends[number][0] == "set refused"
        assert sets.kernel[HUB] == {}


async def test_a_set_that_another_program_has_made_anew_is_checked_before_it_gets_an_element():
    sets = sets_with_hub(delay=milliseconds(20), counts=False)
    async with Writer(POLICY, sets).running() as writer:
        await asyncio.sleep(5)
        writer.manager.foreign_change()
        await asyncio.sleep(1)  # a repair takes half a second, and its rest two
        sets.unfit[HUB] = INTERVAL
        writer.manager.foreign_change()
        number = writer.ask("hub.example.org", ONE)
        await asyncio.sleep(0.09)
        assert writer.manager.repairs == 2
        assert writer.ends[number][0] == "set refused"
        assert sets.kernel[HUB] == {}


async def test_before_the_first_check_of_a_set_nothing_is_written_to_it():
    sets = sets_with_hub()
    sets.kernel[PORT4] = {}

    async def silent(specs):
        raise OSError(5, "input/output error")

    sets.ensure = silent
    writer = Writer(POLICY, sets)
    async with writer.running(start=False):
        number = writer.ask("hub.example.org", ONE)
        await asyncio.sleep(1)
        assert writer.answers[number].wire == b"refusal"
        assert sets.kernel[HUB] == {}
        assert writer.manager.status()["failures"] < 50


async def test_what_was_in_a_set_of_the_users_that_is_gone_does_not_count():
    sets = sets_with_hub()
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("hub.example.org", ONE)
        await asyncio.sleep(1)
        del sets.kernel[HUB]  # and nobody tells
        await asyncio.sleep(61)
        assert writer.manager.status()["failures"] == writer.manager.repairs - 1  # no deletion is tried there
        number = writer.ask("hub.example.org", ONE)
        await asyncio.sleep(0.01)
        assert writer.ends[number][0] == "set refused"


async def test_a_missing_set_of_the_users_makes_no_storm_of_repairs():
    async with Writer(POLICY, FakeSets()).running() as writer:
        await asyncio.sleep(60)
        before = writer.manager.repairs
        for one in fresh(100):
            writer.ask("hub.example.org", one)
            await asyncio.sleep(0.1)
        assert writer.manager.repairs <= before + 2
        assert len(writer.answers) == 100


# Trouble with everything


async def test_missing_rights_are_visible_and_tried_again():
    sets = sets_with_hub()
    async with Writer(POLICY, sets).running() as writer:
        sets.rights = False
        with capture_logs() as lines:
            number = writer.ask("a.example.com", ONE)
            await asyncio.sleep(30)
        assert writer.answers[number].wire == b"refusal"
        status = writer.manager.status()
        assert status["state"] == "not enforcing"
        assert "CAP_NET_ADMIN" in status["problem"]
        assert writer.manager.status()["failures"] < 20
        assert [line["event"] for line in lines] == ["not enforcing; retrying"]
        sets.rights = True
        await asyncio.sleep(11)
        assert writer.manager.status()["state"] == "sets only"
        assert writer.manager.status()["problem"] is None
        assert set(sets.kernel[PORT4]) == keys(ONE)


@pytest.mark.parametrize("error", [KernelError("no nf_tables"), OSError(5, "input/output error")])
async def test_any_failure_is_followed_by_a_repair(error):
    errors = []
    sets = sets_with_hub(trouble=lambda deletes, adds: errors.pop() if errors else None)
    async with Writer(POLICY, sets).running() as writer:
        errors.append(error)
        number = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.09)
        assert writer.answers[number].applied
        assert writer.manager.status()["failures"] == 1
        assert writer.manager.problem == str(error)
        await asyncio.sleep(0.1)
        assert writer.manager.repairs == 2
        assert writer.manager.problem is None


async def test_a_transaction_that_was_applied_and_reported_as_failed_does_no_harm():
    errors = []
    sets = sets_with_hub(late_trouble=lambda: errors.pop() if errors else None)
    async with Writer(POLICY, sets).running() as writer:
        errors.append(OSError(105, "no buffer space"))
        number = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.09)
        assert writer.answers[number].applied
        assert writer.wanted() == writer.in_kernel()


# Others


async def test_a_missing_table_met_by_a_batch_is_repaired_at_once():
    async with Writer(POLICY, sets_with_hub()).running() as writer:
        for number, one in enumerate(fresh(300)):
            writer.ask(f"n{number}.example.com", one)
        await asyncio.sleep(0.05)
        writer.sets.flush()
        writer.sets.changed.clear()  # and nobody tells
        number = writer.ask("late.example.com", ONE)
        await asyncio.sleep(0.05)
        assert writer.answers[number].applied
        assert writer.in_kernel() == writer.wanted()
        assert writer.manager.status()["state"] == "sets only"


async def test_a_flush_is_repaired_counted_and_told_once():
    async with Writer(POLICY, sets_with_hub()).running() as writer:
        for number, one in enumerate(fresh(300)):
            writer.ask(f"n{number}.example.com", one)
        await asyncio.sleep(1)
        with capture_logs() as lines:
            writer.sets.flush()
            await asyncio.sleep(1)
        assert writer.in_kernel() == writer.wanted()
        assert writer.manager.drift == 300
        assert writer.manager.repairs == 2
        [line] = [line for line in lines if "another program changed" in line["event"]]
        assert (line["missing"], line["extra"]) == (300, 0)


async def test_foreign_elements_are_taken_out_of_our_sets_and_counted():
    async with Writer(POLICY, sets_with_hub()).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(1)
        writer.sets.add(PORT4, key_of(TWO, 6, 22), "")
        writer.sets.remove(PORT4, key_of(ONE, 6, 443))
        writer.sets.add(HUB, THREE, "by hand")
        await asyncio.sleep(1)
        assert set(writer.sets.kernel[PORT4]) == keys(ONE)
        assert writer.sets.kernel[HUB] == {THREE: "by hand"}
        assert writer.manager.drift == 2


async def test_after_a_foreign_change_nothing_is_released_until_acknowledged_anew():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.5)
        writer.sets.flush()
        await asyncio.sleep(0.001)
        number = writer.ask("a.example.com", ONE)
        assert number not in writer.answers
        await asyncio.sleep(0.2)
        assert writer.answers[number].wire == b"answer"
        assert writer.unapplied() == []


async def test_an_acknowledgement_older_than_a_foreign_change_is_not_believed():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        await asyncio.sleep(0.5)
        number = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.007)  # applied, not acknowledged
        assert writer.sets.has(writer.opens("a.example.com", ONE))
        writer.sets.remove(PORT4, key_of(ONE, 6, 443))
        await asyncio.sleep(0.1)
        assert writer.answers[number].applied


async def test_what_was_read_before_a_foreign_change_is_not_believed():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(1)
        writer.sets.changed.set()  # 5 ms each to ensure ours and theirs, to read, and to hear what was read
        await asyncio.sleep(0.0175)
        writer.sets.remove(PORT4, key_of(ONE, 6, 443))
        await asyncio.sleep(0.004)
        number = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.5)
        assert writer.answers[number].applied
        assert writer.in_kernel() == writer.wanted()


async def test_a_busy_neighbour_causes_few_repairs():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(1))).running() as writer:
        await asyncio.sleep(1)
        before, started = writer.manager.repairs, writer.clock()
        for _ in range(1000):
            writer.sets.changed.set()
            await asyncio.sleep(0.01)
        took = writer.clock() - started
        assert writer.manager.repairs - before <= took / SHORTEST_REST + 1
        assert writer.manager.repairs - before >= 10


# Leases and policy


async def test_an_address_leaves_the_set_when_its_lease_is_over():
    async with Writer(POLICY, sets_with_hub(), collect_interval=10).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(30)
        writer.ask("b.example.com", TWO)
        await asyncio.sleep(45)
        assert set(writer.sets.kernel[PORT4]) == keys(TWO)
        assert writer.manager.drift == 0


async def first_deletion(sets):
    """Return when a deletion has taken effect in the sets, and the NameManager still waits for the reply."""
    while not any(deletes for deletes, _ in sets.transactions):
        sets.transacted.clear()
        await sets.transacted.wait()


async def test_who_asks_during_a_deletion_waits_and_gets_the_element_back():
    sets = sets_with_hub(delay=milliseconds(5))
    async with Writer(POLICY, sets, collect_interval=10).running() as writer:
        writer.ask("a.example.com", ONE)
        await first_deletion(sets)
        number = writer.ask("a.example.com", ONE)
        assert number not in writer.answers
        await asyncio.sleep(0.05)
        assert writer.answers[number].applied
        assert set(sets.kernel[PORT4]) == keys(ONE)


async def test_collection_spares_what_a_user_added_to_a_set_of_theirs():
    sets = sets_with_hub()
    sets.kernel[HUB] = {ONE: "by hand"}
    async with Writer(POLICY, sets, collect_interval=10).running() as writer:
        writer.ask("hub.example.org", ONE, TWO)
        await asyncio.sleep(1)
        assert sets.kernel[HUB] == {ONE: "by hand", TWO: "hub.example.org."}
        await asyncio.sleep(100)
        assert sets.kernel[HUB] == {ONE: "by hand"}
        assert writer.manager.drift == 0


async def test_a_new_policy_reaches_the_sets_at_once_also_for_cached_names():
    async with Writer(POLICY, sets_with_hub()).running() as writer:
        writer.ask("one.lookup.test", ONE)
        writer.ask("a.example.com", TWO)
        await asyncio.sleep(1)
        writer.swap(LATER)
        await asyncio.sleep(0.05)
        assert set(writer.sets.kernel[PORT4]) == keys(ONE, port=80) | keys(TWO)
        writer.swap(POLICY.replace("443/TCP", "8443/TCP"))
        await asyncio.sleep(0.05)
        assert set(writer.sets.kernel[PORT4]) == keys(TWO, port=8443)
        assert writer.manager.drift == 0


async def test_a_policy_swapped_in_the_middle_of_a_repair_is_the_one_that_counts():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(1))).running() as writer:
        writer.ask("a.example.com", TWO)
        await asyncio.sleep(1)
        for wait in range(40):
            writer.swap(LATER if wait % 2 else POLICY)
            await asyncio.sleep(wait / 1000)
            writer.swap(POLICY.replace("443/TCP", "8443/TCP"))
            await asyncio.sleep(0.5)
            assert set(writer.sets.kernel[PORT4]) == keys(TWO, port=8443)


async def test_an_endpoint_is_added_without_a_repair():
    sets = sets_with_hub()
    async with Writer(POLICY, sets).running() as writer:
        repairs = writer.manager.repairs
        new = Endpoint("default", "new", {"app": "ci"}, (ip_network("192.0.2.30"),))
        writer.manager.enforce(InForce(writer.policy, writer.endpoints.beside([new])))
        await writer.manager.in_force()
        assert sets.kernel.keys() == writer.plan.kernel.required.keys()
        assert writer.manager.repairs == repairs


async def test_an_error_of_the_firewall_reaches_its_user_and_does_not_stop_answers():
    class Firewall(IntactFirewall):
        fails = False

        async def enforce(self, force):
            if self.fails:
                raise FirewallError("the table belongs to another program")

    firewall = Firewall()
    async with Writer(POLICY, sets_with_hub(), firewall=firewall).running() as writer:
        assert writer.manager.status()["state"] == "enforcing"
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(1)
        firewall.fails = True
        writer.swap(POLICY.replace('"*.example.com"', '"*.example.net"'))
        with pytest.raises(FirewallError, match="another program"):
            await writer.manager.in_force()
        number = writer.ask("a.example.net", TWO)
        await asyncio.sleep(0.09)
        assert writer.answers[number].applied
        assert set(writer.sets.kernel[PORT4]) == keys(TWO)
        assert "another program" in writer.manager.status()["problem"]
        await asyncio.sleep(20)
        assert writer.manager.status()["failures"] < 25
        firewall.fails = False
        await asyncio.sleep(11)
        assert writer.manager.status()["state"] == "enforcing"


async def test_a_removed_endpoint_loses_its_elements_and_its_holds():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        writer.ask("a.example.com", ONE, who="web")
        await asyncio.sleep(1)
        number = writer.ask("b.example.com", TWO, who="web")
        head, _, policy = POLICY.split("---\n")
        writer.swap(f"{head}---\n{policy}")
        await asyncio.sleep(0.001)
        assert writer.answers[number].wire == b"denial"
        assert writer.ends[number][0] == "policy"
        await asyncio.sleep(1)
        assert writer.sets.kernel[WEB4] == {}
        assert writer.manager.status()["state"] == "sets only"
        assert writer.manager.status()["failures"] == 0


async def test_a_set_that_left_together_with_its_endpoint_is_no_trouble():
    async with Writer(POLICY, sets_with_hub()).running() as writer:
        writer.ask("a.example.com", ONE, who="web")
        await asyncio.sleep(1)
        del writer.sets.kernel[WEB4]
        head, _, policy = POLICY.split("---\n")
        writer.swap(f"{head}---\n{policy}")
        await asyncio.sleep(1)
        assert WEB4 not in writer.plan.kernel.applied
        assert WEB4 not in writer.sets.kernel
        assert writer.manager.status()["failures"] == 0


async def test_what_an_old_policy_wanted_is_written_no_more_after_a_swap():
    async with Writer(POLICY, sets_with_hub()).running() as writer:
        writer.ask("one.lookup.test", *fresh(900))
        writer.ask("two.lookup.test", *fresh(900, 1000))
        writer.ask("three.lookup.test", *fresh(900, 2000))
        await asyncio.sleep(1)
        writer.sets.delay = milliseconds(5)
        writer.swap(LATER)
        await until(lambda: writer.sets.transactions, 0.001)
        writer.swap(POLICY)
        await asyncio.sleep(1)
        added = [each for _, adds in writer.sets.transactions for each in adds]
        assert 0 < len(added) <= TRANSACTION
        assert writer.in_kernel() == {}


# Long things


@pytest.mark.exhaustive
async def test_answers_do_not_wait_for_a_long_repair():
    sets = sets_with_hub(delay=milliseconds(1))
    async with Writer(POLICY, sets, hold=1.0).running() as writer:
        for number, one in enumerate(fresh(5_000)):
            writer.ask(f"n{number}.example.com", one)
        await until(lambda: len(writer.answers) == 5_000, 0.01)
        sets.flush()
        began, transactions = writer.clock(), len(sets.transactions)
        await asyncio.sleep(0.005)
        late = [writer.ask(f"m{number}.example.com", one) for number, one in enumerate(fresh(10, 6_000))]
        await until(lambda: writer.in_kernel() == writer.wanted(), 0.01)
        assert writer.clock() - began > 0.05
        assert len(sets.transactions) - transactions > 20
        assert writer.unapplied() == []
        assert max(writer.ends[each][1] for each in late) < 0.02


async def test_an_answer_for_which_there_is_no_room_is_refused_and_its_elements_are_written_later():
    sets = sets_with_hub(stuck=asyncio.Event())
    sets.stuck.set()
    async with Writer(POLICY, sets, most=10).running() as writer:
        sets.stuck.clear()
        numbers = [writer.ask("a.example.com", one) for one in fresh(15)]
        status = writer.manager.status()
        assert (status["waiting"], status["queued"]) == (10, 10)
        assert [writer.ends[each][0] for each in numbers[10:]] == ["hold limit"] * 5
        assert status["refused"] == 5
        sets.stuck.set()
        await asyncio.sleep(0.09)
        assert all(writer.answers[each].applied for each in numbers[:10])
        await asyncio.sleep(0.5)
        assert writer.in_kernel() == writer.wanted()


# Crowds, and busy neighbours


async def test_whatever_one_endpoint_floods_another_ones_name_is_in_the_next_transaction():
    sets = sets_with_hub(delay=milliseconds(2))
    async with Writer(POLICY, sets, hold=10.0).running() as writer:
        for number in range(500):
            writer.ask(f"n{number}.example.com", *fresh(100, 100 * number))
        await until(lambda: len(sets.transactions) > 5, 0.001)
        before = len(sets.transactions)
        quiet = writer.ask("a.example.com", ONE, who="web")
        await until(lambda: quiet in writer.answers, 0.001)
        assert len(sets.transactions) <= before + 2
        assert writer.answers[quiet].applied
        assert writer.manager.status()["queued"] > 40_000


async def test_who_waits_behind_a_flood_is_looked_at_twice_and_no_more():
    sets = sets_with_hub()
    async with Writer(POLICY, sets, hold=10.0).running() as writer:
        looked = 0
        lacking = writer.plan.kernel.lacking

        def counting(elements):
            nonlocal looked
            looked += len(elements)
            return lacking(elements)

        writer.plan.kernel.lacking = counting
        for number in range(80):
            writer.ask(f"n{number}.example.com", *fresh(100, 100 * number))
        await until(lambda: len(writer.answers) == 80, 0.001)
        assert looked <= 2 * 8_000


async def neighbour(writer, seconds, every=0.03):
    """Let somebody else change a table that we use, all the time."""
    until_then = writer.clock() + seconds
    while writer.clock() < until_then:
        writer.sets.changed.set()
        await asyncio.sleep(every)


async def test_what_was_revoked_goes_at_once_however_busy_a_neighbour_is():
    sets = sets_with_hub(delay=milliseconds(15))
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        writer.ask("one.lookup.test", TWO)
        await asyncio.sleep(1)
        busy = asyncio.ensure_future(neighbour(writer, 20))
        await asyncio.sleep(5)
        writer.swap(LATER.replace('"*.example.com"', '"*.example.net"'))
        await asyncio.sleep(1)
        assert set(sets.kernel[PORT4]) == keys(TWO, port=80)
        await busy


async def test_what_has_expired_and_what_is_foreign_goes_however_busy_a_neighbour_is():
    sets = sets_with_hub(delay=milliseconds(15))
    async with Writer(POLICY, sets, collect_interval=10).running() as writer:
        writer.ask("a.example.com", ONE)
        busy = asyncio.ensure_future(neighbour(writer, 100))
        await asyncio.sleep(5)
        sets.kernel[PORT4][key_of(TWO, 6, 22)] = "foreign"
        await asyncio.sleep(5)
        assert set(sets.kernel[PORT4]) == keys(ONE)
        await asyncio.sleep(70)
        assert sets.kernel[PORT4] == {}
        await busy


async def test_what_was_revoked_does_not_wait_until_everything_is_read_back():
    sets = sets_with_hub()
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(1)
        read = sets.read

        async def slow(spec):
            await asyncio.sleep(3 if spec.ours else 0)
            return await read(spec)

        sets.read = slow
        writer.swap(POLICY.replace('"*.example.com"', '"*.example.net"'))
        await asyncio.sleep(0.1)
        assert sets.kernel[PORT4] == {}


async def test_an_answer_does_not_wait_until_a_set_is_read():
    sets = sets_with_hub()
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(1)
        read = sets.read

        async def slow(spec):
            await asyncio.sleep(3)
            return await read(spec)

        sets.read = slow
        writer.manager.foreign_change()
        await asyncio.sleep(0.5)
        number = writer.ask("b.example.com", TWO)
        await asyncio.sleep(0.01)
        assert writer.answers[number].applied


async def test_lasting_doubt_is_told_and_ends():
    sets = sets_with_hub(delay=milliseconds(15))
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(1)
        with capture_logs() as lines:
            writer.sets.changed.set()
            await asyncio.sleep(0.001)
            assert writer.manager.status()["doubted"] == 1
            await neighbour(writer, LONG_DOUBT + 5)
            status = writer.manager.status()
            assert status["state"] == "sets only"
            assert "other programs" in status["problem"]
        assert [line["event"] for line in lines].count("cannot verify the contents of the sets") == 1
        await asyncio.sleep(2)
        assert writer.manager.status()["problem"] is None
        assert writer.manager.status()["doubted"] == 0


async def test_a_long_collection_is_visible_while_it_lasts():
    sets = sets_with_hub()
    async with Writer(POLICY, sets, collect_interval=1e6).running() as writer:
        for number in range(4):
            answer = [bytes((9, number, *divmod(each, 256))) for each in range(1000)]
            writer.ask(f"n{number}.example.com", *answer)
        await asyncio.sleep(62)
        sets.delay = milliseconds(2000)  # before and after each transaction
        collected = asyncio.ensure_future(writer.manager.collect())
        await asyncio.sleep(LONG_COLLECTION + 5)
        assert "expired addresses" in writer.manager.status()["problem"]
        await collected
        assert writer.manager.status()["problem"] is None
        assert writer.in_kernel() == {}


# Swaps, once more


async def test_who_lost_its_permission_while_waiting_is_refused():
    sets = sets_with_hub(stuck=asyncio.Event())
    sets.stuck.set()
    async with Writer(POLICY, sets).running() as writer:
        sets.stuck.clear()
        number = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.01)
        writer.swap(POLICY.replace('"*.example.com"', '"*.example.net"'))
        sets.stuck.set()
        await asyncio.sleep(0.01)
        assert writer.answers[number].wire == b"denial"
        assert writer.ends[number][0] == "policy"
        await asyncio.sleep(1)
        assert writer.in_kernel() == {}


async def test_who_opens_something_else_now_waits_for_that():
    sets = sets_with_hub(stuck=asyncio.Event())
    sets.stuck.set()
    async with Writer(POLICY, sets).running() as writer:
        sets.stuck.clear()
        number = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.01)
        writer.swap(POLICY.replace("443/TCP", "8443/TCP"))
        sets.delay = milliseconds(2)
        sets.stuck.set()
        await until(lambda: number in writer.answers, 0.001)
        assert writer.answers[number].wire == b"answer"
        assert sets.has(writer.opens("a.example.com", ONE))
        assert set(sets.kernel[PORT4]) >= keys(ONE, port=8443)


async def test_a_set_that_was_removed_is_not_told_to_be_enforced_again():
    async with Writer(POLICY, FakeSets()).running() as writer:
        await asyncio.sleep(1)
        assert writer.manager.writer.failing.keys() == {HUB}
        with capture_logs() as lines:
            writer.swap(POLICY.replace(', set: "4#inet#fw4#hub"', ""))
            await asyncio.sleep(1)
        assert lines == []


# Collections and zombies


def quiet_pass(writer):
    """A pass over the connections that sees none."""
    passes = writer.caches.passes
    passes.complete(passes.begin(), writer.clock())


async def test_an_address_stays_in_the_set_as_a_zombie_until_two_passes_saw_nothing():
    sets = sets_with_hub()
    async with Writer(POLICY, sets, collect_interval=10, zombies_per_endpoint=10).running() as writer:
        writer.ask("hub.example.org", ONE)
        await asyncio.sleep(100)
        assert set(sets.kernel[PORT4]) == keys(ONE)
        assert set(sets.kernel[HUB]) == {ONE}
        quiet_pass(writer)
        await asyncio.sleep(30)
        assert set(sets.kernel[PORT4]) == keys(ONE)
        quiet_pass(writer)
        repairs = writer.manager.repairs
        await until(lambda: not sets.kernel[PORT4] and not sets.kernel[HUB], 1)
        assert writer.manager.repairs - repairs <= 1


async def test_a_collection_asks_only_for_what_left_not_for_everything():
    sets = sets_with_hub()
    settings = {"collect_interval": 10, "repair_interval": 1e6}
    async with Writer(POLICY, sets, **settings).running() as writer:
        for number, one in enumerate(fresh(300)):
            writer.ask(f"n{number}.example.com", one, ttl=70 if number else 0)
        walked = []
        walk = writer.plan._walk_names
        writer.plan._walk_names = lambda *given, **named: walked.append(1) or walk(*given, **named)
        await asyncio.sleep(75)
        assert len(sets.kernel[PORT4]) == 299
        assert walked == []


async def test_a_collection_that_new_rules_interrupt_is_repeated_for_its_user():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(1))).running() as writer:
        writer.ask("hub.example.org", ONE)
        await asyncio.sleep(1)
        writer.caches.of("default/ci").force(from_text("hub.example.org"), 2000.0)
        collecting = asyncio.ensure_future(writer.manager.collect())
        await asyncio.sleep(0.001)  # it reads the user's set back
        writer.swap(LATER)
        async with asyncio.timeout(1):
            await collecting
        assert writer.sets.kernel[HUB] == {}


async def test_pressing_caches_are_collected_at_once():
    async with Writer(
        POLICY, sets_with_hub(), collect_interval=1e6, names_per_endpoint=10
    ).running() as writer:
        for number, one in enumerate(fresh(17)):
            writer.ask(f"n{number}.lookup.test", one)
        assert writer.caches.pressing
        await asyncio.sleep(1.1)
        assert not writer.caches.pressing


async def test_while_the_sets_are_shared_no_lease_ends():
    sets = sets_with_hub()
    writer = Writer(POLICY, sets, collect_interval=10)
    writer.manager.sharing.begin()
    async with writer.running():
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(200)
        assert set(sets.kernel[PORT4]) == keys(ONE)
        assert len(writer.caches.of("default/ci")) == 1
        writer.manager.end_sharing()
        await asyncio.sleep(200)
        assert sets.kernel[PORT4] == {}
        assert len(writer.caches.of("default/ci")) == 0


async def test_a_pause_of_deletions_also_stops_the_collection_that_is_running():
    sets = sets_with_hub(delay=milliseconds(5))
    async with Writer(POLICY, sets, collect_interval=10).running() as writer:
        for number, one in enumerate(fresh(1500)):
            writer.ask(f"n{number}.example.com", one)
        await first_deletion(sets)
        writer.manager.sharing.begin()
        await asyncio.sleep(100)
        assert len(sets.kernel[PORT4]) > 1000  # one transaction was on its way


async def test_a_resync_repairs_now_and_says_what_prevents_it():
    sets = sets_with_hub()
    async with Writer(POLICY, sets).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(1)
        sets.kernel[PORT4].clear()  # and nobody tells
        await writer.manager.resync()
        assert set(sets.kernel[PORT4]) == keys(ONE)
        assert writer.manager.drift == 1
        sets.rights = False
        with pytest.raises(RightsError, match="CAP_NET_ADMIN"):
            await writer.manager.resync()


async def test_claims_of_an_earlier_process_clean_sets_that_no_policy_names_any_more():
    old = SetSpec("inet", "fw4", "old", 4, ports=False, ours=False)
    sets = sets_with_hub()
    sets.kernel[old] = {ONE: "www.example.com.", TWO: "by hand"}
    sets.kernel[WEB4._replace(name="ep.default.gone.port4")] = {key_of(ONE, 6, 443): "a.example.com."}
    writer = Writer(POLICY, sets)
    gone = WEB4._replace(name="ep.default.gone.port4")
    writer.plan.kernel.restore([(old, ONE, "www.example.com.")], [gone])
    async with writer.running():
        assert sets.kernel[old] == {TWO: "by hand"}
        assert sets.kernel[gone] == {}


async def test_an_answer_that_opens_too_much_is_told_once_and_counted():
    wide = POLICY.replace("443/TCP", "1-256/TCP", 1)
    kept = ANSWER_ELEMENTS // 256
    async with Writer(wide, sets_with_hub()).running() as writer:
        with capture_logs() as lines:
            for _ in range(3):
                writer.ask("a.example.com", *fresh(kept + 5))
                await asyncio.sleep(2)
        assert len(writer.sets.kernel[PORT4]) == 256 * kept
        assert writer.manager.status()["cut"] == 15
        [line] = lines
        assert (line["endpoint"], line["name"]) == ("default/ci", "a.example.com.")


async def test_hold_times_are_counted():
    async with Writer(POLICY, sets_with_hub(delay=milliseconds(5))).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.1)
        assert sum(writer.manager.waiting.seconds.counts) == 1
        assert writer.manager.waiting.seconds.sum == pytest.approx(0.010)


# Start and stop


async def test_the_start_adopts_what_the_sets_still_hold_and_removes_the_rest():
    sets = sets_with_hub()
    sets.kernel[PORT4] = {key_of(ONE, 6, 443): "a.example.com.", key_of(TWO, 6, 22): "old.example.net."}
    writer = Writer(POLICY, sets, zombies_per_endpoint=10)
    await settled(writer)
    assert sets.kernel[PORT4] == {key_of(ONE, 6, 443): "a.example.com."}
    assert set(writer.caches.zombies["default/ci"].addresses(from_text("a.example.com"))) == {ONE}
    assert sets.kernel.keys() == set(writer.plan.kernel.required)
    assert writer.manager.drift == 0
    assert writer.manager.status()["state"] == "sets only"
    number = writer.ask("a.example.com", ONE)
    assert writer.answers[number].applied


async def test_a_start_without_rights_says_so():
    writer = Writer(POLICY, sets_with_hub(rights=False))
    assert writer.manager.status()["state"] == "starting"
    async with writer.running(start=False):
        await asyncio.sleep(1)
        assert writer.manager.status()["state"] == "not enforcing"
        assert "CAP_NET_ADMIN" in writer.manager.status()["problem"]


async def test_holds_that_came_before_the_start_wait_for_it():
    writer = Writer(POLICY, sets_with_hub())
    number = writer.ask("a.example.com", ONE)
    async with writer.running(start=False):
        await asyncio.sleep(0.05)
        assert writer.answers[number].applied


async def test_at_the_end_who_still_waits_is_refused():
    sets = sets_with_hub(stuck=asyncio.Event())
    sets.stuck.set()
    writer = Writer(POLICY, sets)
    async with writer.running():
        sets.stuck.clear()
        number = writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.001)
    assert writer.answers[number].wire == b"refusal"
    assert writer.ends[number][0] == "stopping"


async def test_the_status_can_be_written_down():
    async with Writer(POLICY, FakeSets()).running() as writer:
        writer.ask("a.example.com", ONE)
        await asyncio.sleep(0.05)
        status = json.loads(json.dumps(writer.manager.status()))
        assert status["applied"] == status["elements"] == status["released"] == 1
        assert status["state"] == "sets only"


async def test_an_address_that_a_limit_cuts_off_is_named_once_a_minute():
    """The log names the endpoint, one name and one address, and how many others there are."""
    manager, name = Writer(POLICY).manager, from_text("db.example.com")
    cut = [Gone(name, bytes((192, 0, 2, last)), "evicted live") for last in (1, 2)]
    removed = {"default/ci": [Gone(name, b"\x00" * 4, "idle"), *cut], "default/web": []}
    with capture_logs() as told:
        for wait in (0.0, SILENCE - 1, 1.0):
            await asyncio.sleep(wait)
            manager._log_live_evictions(removed)
    assert [(each["endpoint"], each["name"], each["address"], each["others"]) for each in told] == [
        ("default/ci", "db.example.com.", "192.0.2.1", 1)
    ] * 2


# One endpoint and all others


@pytest.mark.exhaustive
async def test_an_endpoint_that_fills_its_set_gets_servfail_and_the_others_their_names():
    async with Writer(POLICY, sets_with_hub(), zombies_per_endpoint=10_000, hold=1.0).running() as writer:
        loud = []
        for number in range(360 if DEEP else 70):
            answer = [bytes((60 + (number >> 8), number & 255, *divmod(each, 256))) for each in range(1000)]
            loud.append(writer.ask(f"n{number}.example.com", *answer))
            if number % 10 == 9:
                await asyncio.sleep(0.5)
        await asyncio.sleep(1)
        assert len(writer.sets.kernel[PORT4]) <= LARGEST
        assert {writer.answers[number].wire for number in loud} == {b"answer", b"refusal"}
        status = writer.manager.status()
        assert status["state"] == "sets only"
        assert "ep.default.ci.port4 is full" in status["failing"][str(PORT4)]
        others = [writer.ask(f"n{number}.example.com", ONE, who="web") for number in range(15)]
        await asyncio.sleep(0.5)
        assert {writer.answers[number].wire for number in others} == {b"answer"}
        assert writer.unapplied() == []
        for _ in range(4):  # nothing of it is in use
            quiet_pass(writer)
            await writer.manager.collect()
        assert writer.ask("new.example.com", ONE) not in writer.answers
        await asyncio.sleep(0.5)
        assert writer.answers[max(writer.answers)].wire == b"answer"


async def test_a_request_ends_with_the_job_that_began_after_it():
    asked = Requests()
    before = asked.ask()
    with asked.served():
        assert not asked
        during = asked.ask()
    assert before.done()
    assert not during.done()
    with asked.served():
        pass
    assert during.done()


async def test_a_known_error_reaches_everybody_who_waits():
    asked = Requests()
    requests = [asked.ask(), asked.ask()]
    requests[0].cancel()  # gave up meanwhile
    with pytest.raises(KernelError), asked.served():
        raise KernelError("no nf_tables")
    with pytest.raises(KernelError, match="no nf_tables"):
        await requests[1]


async def test_a_job_that_was_not_finished_leaves_its_requests_for_the_next_time():
    asked = Requests()
    request = asked.ask()
    with pytest.raises(asyncio.CancelledError), asked.served():
        raise asyncio.CancelledError
    assert asked
    asked.cancel()
    assert request.cancelled()
