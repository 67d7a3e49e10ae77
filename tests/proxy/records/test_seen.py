"""The memory for refusals: bounded for each endpoint, kept over a restart, and for a week."""

from __future__ import annotations

import pytest

from dnsproxy.proxy.records.audit import timed_key
from dnsproxy.proxy.records.retention import AUDIT_KEPT, KEPT
from dnsproxy.proxy.records.seen import LOOK, Seen
from dnsproxy.proxy.records.seen_entries import NAMES
from dnsproxy.proxy.records.seen_rows import MEMO
from dnsproxy.rules.peers import Rule
from dnsproxy.rules.policy import Grants, Verdict
from dnsproxy.wire.names import from_text

CI, WEB = "default/ci", "default/web"
RULE = Rule("CiliumNetworkPolicy default/ci", "spec.egressDeny[0]", "53/ANY", "ci.yaml", 7, cnames=False)
NO_RULE = Verdict(False, None, "no rule allows this name", Grants(), cnames=False)
DENIED = Verdict(False, RULE, "egressDeny covers the DNS port", Grants(), cnames=False)
AUDITED = Verdict(False, None, "no rule allows this name", Grants(), cnames=False, audited=True)
A, B, ODD = from_text("a.example.com"), from_text("b.example.com"), b"\x04\n\"'\xff\x00"
TARGET = (b"\xc0\x00\x02\x01", 6, 443)


@pytest.fixture
def seen():
    return Seen(entries=3, endpoints=2)


def rows(seen, now=0.0, offset=0.0, *, whole=False):
    found = {}
    for _ in seen.take(found, now, offset, whole=whole):
        pass
    return found


def test_an_entry_has_its_first_and_last_time_its_count_and_the_last_verdict(seen):
    for now, verdict in ((1.0, NO_RULE), (2.0, NO_RULE), (5.0, DENIED)):
        seen.query(CI, A, verdict, now)
    (entry,) = seen.names(CI)
    assert (entry.name, entry.first, entry.last, entry.times) == (A, 1.0, 5.0, 3)
    assert (entry.audited, entry.verdict) == (False, DENIED)
    assert seen.names(WEB) == seen.connections(CI) == []


def test_what_has_passed_in_an_audit_does_not_count_as_refused(seen):
    for audited in True, True, True, False, False:
        seen.query(CI, A, AUDITED if audited else NO_RULE, 1.0)
        seen.connection(CI, TARGET, (), 1.0, audited=audited)
    assert [entry.times for entry in (*seen.names(CI), *seen.connections(CI))] == [2, 2]


def test_the_question_of_the_doctor_is_no_refusal(seen):
    seen.query(CI, from_text("dnsproxy-doctor-1.invalid"), NO_RULE, 0.0)
    seen.connection(CI, (bytes((203, 0, 113, 1)), 17, 53), (), 0.0, audited=True)
    assert seen.names(CI) == seen.connections(CI) == []


def test_random_names_and_ports_drive_out_the_oldest_entries_of_their_own_endpoint_only(seen):
    seen.query(WEB, A, NO_RULE, 0.0)
    seen.query(CI, A, NO_RULE, 0.0)
    seen.query(CI, B, NO_RULE, 0.0)
    for number in range(100):
        seen.query(CI, from_text(f"r{number}.example.com"), NO_RULE, 1.0)
        seen.connection(CI, (TARGET[0], 17, number), (), 1.0, audited=False)
        seen.query(CI, B, NO_RULE, 2.0)
    assert [each.name for each in seen.names(CI)][:3] == [
        B,
        *(from_text(f"r{n}.example.com") for n in (99, 98)),
    ]
    assert [each.port for each in seen.connections(CI)][:3] == [99, 98, 97]
    assert max(len(seen.names(CI)), len(seen.connections(CI))) <= 6, (
        "twice the limit, until the next half goes"
    )
    assert [each.name for each in seen.names(WEB)] == [A]


def test_names_that_are_asked_again_and_again_stay_within_the_limit_too(seen):
    for number in range(1000):
        for name in [each.name for each in seen.names(CI)]:
            seen.query(CI, name, NO_RULE, number)
        seen.query(CI, from_text(f"r{number}.example.com"), NO_RULE, number)
    assert len(seen.names(CI)) <= 8


def test_a_connection_gathers_the_names_of_its_address_up_to_a_limit(seen):
    seen.connection(CI, TARGET, [A], 1.0, audited=True)
    seen.connection(CI, TARGET, [B], 2.0, audited=True)
    (entry,) = seen.connections(CI)
    assert (entry.names, entry.times, entry.audited) == ((B, A), 2, True)
    for number in range(2 * NAMES):
        seen.connection(CI, TARGET, [from_text(f"r{number}.example.com")], 3.0, audited=True)
    assert len(seen.connections(CI)[0].names) == NAMES


def test_a_restart_keeps_every_entry_whatever_its_octets_and_clocks(seen):
    seen.query(CI, ODD, DENIED, 10.0)
    seen.query(CI, A, AUDITED, 20.0)
    seen.connection(CI, TARGET, [ODD, A], 30.0, audited=True)
    after = Seen()
    after.restore({"endpoints": b"[]", **rows(seen, 30.0, 1000.0)}, offset=980.0, now=40.0)
    assert [(each.name, each.first, each.last, each.verdict.rule) for each in after.names(CI)] == [
        (A, 40.0, 40.0, None),
        (ODD, 30.0, 30.0, RULE),
    ]
    (entry,) = after.connections(CI)
    assert ((entry.address, entry.protocol, entry.port), entry.names) == (TARGET, (ODD, A))
    assert entry.last == 40.0, "not in the future, though the wall clock was set back"


def test_only_changed_rows_are_written_and_rows_that_were_not_written_come_again(seen):
    seen.query(CI, A, NO_RULE, 0.0)
    seen.query(WEB, A, NO_RULE, 0.0)
    assert rows(seen).keys() == {MEMO + CI, MEMO + WEB}
    seen.query(CI, B, NO_RULE, 0.0)
    assert rows(seen).keys() == {MEMO + CI}
    seen.give_back([MEMO + CI])
    assert rows(seen).keys() == {MEMO + CI}
    assert rows(seen) == {}
    assert rows(seen, whole=True).keys() == {MEMO + CI, MEMO + WEB}


def test_an_entry_is_kept_for_a_week_and_the_row_goes_with_the_last_one(seen):
    seen.query(CI, A, NO_RULE, 0.0)
    seen.connection(CI, TARGET, (), 0.0, audited=False)
    seen.query(CI, B, NO_RULE, 60.0)
    rows(seen)
    assert rows(seen, KEPT + 30.0).keys() == {MEMO + CI}
    assert ([each.name for each in seen.names(CI)], seen.connections(CI)) == ([B], [])
    assert rows(seen, KEPT + 2 * LOOK) == {MEMO + CI: None}
    assert rows(seen, KEPT + 2 * LOOK, whole=True) == {}


def test_the_endpoint_that_came_first_goes_when_there_are_too_many(seen):
    for key in (CI, WEB, "default/new"):
        seen.query(key, A, NO_RULE, 0.0)
    assert seen.names(CI) == []
    assert rows(seen)[MEMO + CI] is None


def test_an_audit_outlasts_a_start_with_a_clock_that_is_years_ahead(seen):
    today, ahead = 1.8e9, 2.1e9
    seen.query(CI, A, AUDITED, 10.0)
    seen.connection(CI, TARGET, [A], 10.0, audited=True)
    seen.answer(CI, "stripped", TARGET[0], A, 10.0)
    stored = rows(seen, 20.0, today)
    for at_start, at_stop in (ahead, today), (ahead, ahead), (today, today):
        seen = Seen()
        seen.restore(stored, at_start, 30.0)
        stored = rows(seen, 60.0, at_stop, whole=True)
        entries = *seen.names(CI), *seen.connections(CI), *seen.answers(CI)
        assert [entry.last - entry.first for entry in entries] == [0, 0, 0]
    assert rows(seen, 31 * LOOK, today)[MEMO + CI] is None


@pytest.mark.parametrize("restarts", [False, True])
def test_a_later_refusal_does_not_shorten_the_record_of_a_timed_audit(restarts):
    seen = Seen()
    for key in CI, timed_key(seen, CI):
        seen.query(key, A, AUDITED, 0.0)
        seen.connection(key, TARGET, [A] if key == CI else [], 0.0, audited=True)
    for name, target in (A, TARGET), (B, (TARGET[0], 6, 80)):
        seen.query(CI, name, NO_RULE, 60.0)
        seen.connection(CI, target, [], 60.0, audited=False)
    if restarts:
        stored, seen = rows(seen, 60.0), Seen()
        seen.restore(stored, 0.0, KEPT + LOOK)

    for now in KEPT + LOOK, AUDIT_KEPT - LOOK:
        rows(seen, now)
        assert [each.name for each in seen.names(CI)] == [A]
        assert [(each.port, each.names) for each in seen.connections(CI)] == [(443, (A,))]
    rows(seen, AUDIT_KEPT + LOOK)
    assert seen.names(CI) == seen.connections(CI) == []
