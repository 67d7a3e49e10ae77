"""When a zombie sleeps, what wakes it, and how renewals keep it."""

from __future__ import annotations

import pytest
from helpers.engine.zombie_world import (
    ONE,
    SIX,
    TWO,
    A,
    B,
    assert_consistent,
    collect,
    gone,
    mark,
    pairs,
    scan,
    zombies,
)

from dnsproxy.cache.lookups import LookupCache
from dnsproxy.cache.questions import Question
from dnsproxy.cache.renewals import LIFE
from dnsproxy.cache.zombies import ZombieRecord

GRACE = 100.0


def asleep(*added, renews=False, **settings):
    """Return zombies that were added at 0, and that two passes have found idle."""
    these = zombies(grace=GRACE, **settings)
    if renews:
        these.enable_renewals()
    for name, address in added or [(A, ONE)]:
        these.add(name, address, 0.0)
    scan(these, 1.0)
    scan(these, 2.0)
    collect(these, 3.0)
    assert these.watched() == []
    return these


def renewed(*added):
    """Return zombies whose grace is over, and that only renewals keep."""
    these = asleep(*added, renews=True)
    assert collect(these, GRACE) == set()
    return these


def watched(these):
    return {zombie.address for zombie in these.watched()}


# Sleep


@pytest.mark.parametrize(
    "event",
    [
        pytest.param(lambda these: these.add(B, ONE, 4.0), id="another name"),
        pytest.param(lambda these: scan(these, 4.0, ONE), id="a connection"),
        pytest.param(lambda these: these.note_use(ONE, 4.0), id="a note of use"),
    ],
)
def test_an_event_wakes_only_its_own_zombie_and_has_it_stored(event):
    these = asleep((A, ONE), (B, TWO))
    these.changed = set()
    event(these)
    assert watched(these) == these.changed == {ONE}
    assert these.of(ONE).alive_at == 4.0


def test_an_old_note_or_one_of_another_address_changes_nothing():
    these = asleep()
    these.note_use(ONE, -5.0)
    these.note_use(TWO, 4.0)
    assert (watched(these), these.of(ONE).alive_at) == (set(), 0.0)


def test_a_pass_wakes_the_zombies_that_are_due_so_that_it_reads_their_notes():
    these = asleep()
    scan(these, GRACE)
    assert watched(these) == {ONE}


@pytest.mark.parametrize("connections", [{ONE}, {ONE, SIX, bytes(4)}])
def test_a_pass_marks_only_the_zombies_among_its_connections(connections):
    these = asleep((A, ONE), (B, TWO))
    scan(these, 4.0, *connections)
    assert [these.passes.seen(zombie) for zombie in these] == ["live", "idle"]


def test_a_sleeping_pair_that_is_looked_up_again_leaves():
    these, cache = asleep(), LookupCache(0, 0, 10)
    cache.learn(A, (ONE,), 60, 4.0)
    assert collect(these, 5.0, cache) == set()
    assert (len(these), cache.gained) == (0, set())


def test_losing_conntrack_ends_the_sleep_once():
    these = asleep(unobserved=10.0)
    these.passes.observing = False
    collect(these, 4.0)
    mark(these, these.passes.begin(), 5.0)
    assert watched(these) == set()
    assert collect(these, GRACE - 1) == set()
    assert collect(these, GRACE) == gone("unobserved", (A, ONE))


def test_without_conntrack_a_name_that_was_forced_out_gets_no_grace():
    these = asleep(unobserved=10.0, renews=True)
    these.passes.observing = False
    these.end_renewal(A, ONE)
    assert collect(these, 10.0) == gone("forced", (A, ONE))


def test_a_disregarded_pass_proves_nothing():
    these = asleep()
    these.disregard(these.passes.completed)
    assert watched(these) == {ONE}
    scan(these, GRACE)
    assert collect(these, GRACE) == set()
    scan(these, GRACE + 1)
    assert collect(these, GRACE + 1) == gone("idle", (A, ONE))


def test_a_sibling_sleeps_until_the_connection_ends():
    these = asleep((A, ONE), (A, TWO))
    scan(these, 4.0, ONE)
    assert collect(these, 2 * GRACE) == set()
    assert watched(these) == {ONE}
    scan(these, 2 * GRACE)
    assert collect(these, 2 * GRACE) == gone("idle", (A, ONE), (A, TWO))


def test_a_sibling_goes_when_it_loses_the_name_that_it_shares():
    these = asleep((A, ONE), (A, TWO), (B, TWO), (A, SIX))
    scan(these, 4.0, ONE)
    collect(these, 2 * GRACE)
    these.forget(A, TWO, 2 * GRACE)
    assert collect(these, 2 * GRACE) == gone("forced", (A, TWO)) | gone("idle", (B, TWO))


def test_a_sibling_keeps_all_its_names_even_if_they_take_several_steps():
    these = asleep((A, ONE), (A, TWO), (B, TWO), chunk=1)
    scan(these, 4.0, ONE)
    assert collect(these, 2 * GRACE) == set()


def test_without_conntrack_a_sibling_stays_as_long_as_the_last_connection_counts():
    these = asleep((A, ONE), (A, TWO), unobserved=160.0)
    scan(these, 50.0, ONE)
    these.passes.observing = False
    for now in (51.0, 170.0, 209.0):
        assert collect(these, now) == set()
    assert collect(these, 210.0) == gone("unobserved", (A, ONE), (A, TWO))


def test_a_pass_pauses_after_each_chunk_that_it_wakes_or_marks():
    these = asleep((A, ONE), (B, TWO), chunk=1)
    assert len(list(these.mark(these.passes.begin(), GRACE, {ONE, TWO}))) == 4


@pytest.mark.parametrize("moment", range(8))
@pytest.mark.parametrize("names", [[B], [A, B]])
def test_names_may_be_forced_out_at_any_step_of_a_round(names, moment):
    these, cache = asleep((A, ONE), (B, ONE), chunk=1), LookupCache(0, 0, 10)
    cache.learn(B, (ONE,), 60, 4.0)
    for step, _ in enumerate(these.collect(5.0, cache)):
        for name in names if step == moment else ():
            these.forget(name, ONE, 5.0)
    assert_consistent(these)
    assert watched(these) <= {zombie.address for zombie in these}
    assert these.alive == len(these)


@pytest.mark.parametrize("moment", range(6))
def test_a_renewal_that_is_ended_at_any_step_of_a_round_is_not_slept_through(moment):
    these = asleep((A, ONE), (B, ONE), renews=True, chunk=1)
    for step, _ in enumerate(these.collect(GRACE, LookupCache(0, 0, 10))):
        if step == moment:
            these.end_renewal(A, ONE)
    collect(these, GRACE + 1)
    assert pairs(these) == {(B, ONE)}


def test_without_renewals_there_is_none_to_end():
    these = asleep()
    these.end_renewal(A, ONE)
    assert (collect(these, 4.0), watched(these)) == (set(), set())


def test_the_counts_follow_the_zombies():
    these = asleep((A, ONE), (B, ONE), (B, TWO), (A, SIX))
    assert (these.alive, +these.families) == (3, {4: 2, 16: 1})
    these.forget(A, SIX, 4.0)
    assert (these.alive, +these.families) == (2, {4: 2})
    collect(these, GRACE)
    assert (these.alive, +these.families) == (0, {})


def test_an_older_stored_record_makes_a_zombie_no_older():
    these = zombies()
    these.add(A, ONE, 5.0)
    these.load([ZombieRecord(ONE, (A, B), 1.0, 1.0)])
    assert these.record(these.of(ONE)) == ZombieRecord(ONE, (A, B), 5.0, 5.0)


# Renewals


def test_a_renewed_zombie_sleeps_until_its_next_question_and_ends_after_a_week():
    these = renewed()
    renewals = these.renewals
    assert (list(renewals.due), these.alive, watched(these)) == ([Question(A, 4)], 0, set())
    renewals.due.discard(Question(A, 4))
    renewals.answered(A, [ONE], [ONE], GRACE, due_at=500.0)
    collect(these, 499.0)
    assert (list(renewals.due), renewals.changed) == ([], set())
    collect(these, 500.0)
    assert list(renewals.due) == [Question(A, 4)]
    renewals.answered(A, [ONE], [ONE], 500.0, due_at=2 * LIFE)
    collect(these, 501.0)
    assert collect(these, LIFE) == gone("idle", (A, ONE))


def test_a_renewed_zombie_does_not_count_as_alive_while_no_pass_has_looked():
    these = zombies()
    these.enable_renewals()
    these.add(A, ONE, 0.0)
    collect(these, 1.0)
    assert (len(these), these.alive) == (1, 0)


def test_an_address_that_its_name_has_lost_goes_after_the_next_pass():
    these = renewed()
    these.passes.prompt = True
    these.renewals.answered(A, [ONE], [TWO], GRACE + 1, due_at=500.0)
    assert collect(these, GRACE + 2) == set()
    assert these.passes.wanted == 0, "a regular pass will do"
    scan(these, GRACE + 3)
    assert collect(these, GRACE + 4) == gone("idle", (A, ONE))


def test_a_forced_pair_asks_for_passes_and_goes_without_grace():
    these = zombies(grace=GRACE)
    these.enable_renewals()
    these.passes.prompt = True
    these.add(A, ONE, 0.0, forced=True)
    for now in (1.0, 2.0):
        assert collect(these, now) == set()
        assert these.passes.wanted > these.passes.begun
        scan(these, now)
    assert collect(these, 3.0) == gone("forced", (A, ONE))
    assert these.renewals.ends == {}


def test_a_new_lease_undoes_a_forced_end():
    these = renewed()
    these.end_renewal(A, ONE)
    these.add(A, ONE, GRACE)
    scan(these, GRACE + 1)
    scan(these, GRACE + 2)
    assert collect(these, 3 * GRACE) == set()


def test_ending_a_renewal_closes_only_that_pair():
    these = renewed((A, ONE), (B, ONE))
    these.end_renewal(A, ONE)
    these.end_renewal(A, TWO)
    assert collect(these, GRACE + 1) == gone("forced", (A, ONE))
    assert (pairs(these), these.renewals.ends) == ({(B, ONE)}, {})


def test_a_cleaned_name_in_use_stays_only_until_its_connection_ends():
    these = renewed((A, ONE), (B, ONE))
    these.passes.prompt = True
    scan(these, GRACE + 1, ONE)
    assert list(these.expire(A.__eq__, GRACE + 2)) == [0]
    assert collect(these, GRACE + 2) == set()
    assert these.passes.wanted == 0, "no pass can end a connection"
    scan(these, GRACE + 3)
    assert collect(these, GRACE + 4) == gone("forced", (A, ONE))
