"""The times of the slow jobs, as numbers."""

from __future__ import annotations

from dnsproxy.namemanager.agenda import LONGEST_PAUSE, LOOK, PAUSE, RESTS, SHORTEST_REST, Agenda


def after_repair(took=1.0, *, complete=True):
    """An agenda whose first repair began at 100 and has ended."""
    agenda = Agenda(100.0)
    agenda.repair_begins(100.0)
    agenda.repair_ended(100.0 + took, complete=complete)
    return agenda


def next_repair(agenda, since=100.0):
    """Return when the next repair is due, to the hundredth of a second."""
    return next(
        since + step / 100 for step in range(100_000) if agenda.slow_job(since + step / 100) == "repair"
    )


def test_the_first_repair_is_due_at_once_and_the_first_collection_later():
    agenda = Agenda(100.0)
    assert agenda.slow_job(100.0) == "repair"
    agenda.repair_begins(130.0)
    assert agenda.slow_job(159.9) == "look"
    assert agenda.slow_job(160.0) == "collect"


def test_a_repair_comes_once_a_minute():
    assert next_repair(after_repair()) == 160.0


def test_after_a_change_by_others_a_repair_waits_for_the_rest():
    agenda = after_repair(took=2.0)
    agenda.repair_soon()
    assert next_repair(agenda) == 102.0 + RESTS * 2.0
    agenda = after_repair(took=0.0)
    agenda.repair_soon()
    assert next_repair(agenda) == 100.0 + SHORTEST_REST


def test_a_change_by_others_during_a_repair_waits_for_the_rest_too():
    agenda = after_repair()
    agenda.repair_begins(160.0)
    agenda.repair_soon()
    agenda.repair_ended(161.0, complete=True)
    assert next_repair(agenda, 161.0) == 161.0 + RESTS


def test_a_repair_that_cannot_wait_does_not():
    agenda = after_repair()
    agenda.repair_now()
    assert agenda.slow_job(101.0) == "repair"


def test_pauses_after_failures_double_up_to_a_limit():
    agenda, now, pauses = Agenda(100.0), 100.0, []
    for _ in range(12):
        agenda.repair_begins(now)
        agenda.repair_failed(now)
        agenda.repair_soon()
        pauses.append(round(agenda._repair_at - now, 3))
        now = agenda._repair_at
    assert pauses[:4] == [PAUSE, 2 * PAUSE, 4 * PAUSE, 8 * PAUSE]
    assert pauses[-1] == LONGEST_PAUSE
    assert agenda.failures == 12
    agenda.repair_begins(now)
    agenda.repair_ended(now, complete=True)
    assert agenda.failures == 0


def test_while_a_set_cannot_be_filled_repairs_come_early_and_ever_later():
    agenda, now, pauses = Agenda(100.0), 100.0, []
    for _ in range(15):
        agenda.repair_begins(now)
        agenda.repair_ended(now, complete=False)
        pauses.append(round(agenda._repair_at - now, 3))
        now = agenda._repair_at
    assert pauses[0] == PAUSE
    assert pauses == sorted(pauses)
    assert pauses[-1] == 60.0


def test_no_collection_is_due_while_collecting_is_off():
    agenda = after_repair()
    agenda.look_begins(101.0)
    agenda.collect_now()
    assert agenda.slow_job(101.0, collects=False) is None
    assert agenda.next_at(collects=False) > 101.0
    assert agenda.slow_job(101.0) == "collect"
    agenda.collect_begins(101.0)
    assert agenda.slow_job(101.0) is None


def test_the_caches_are_looked_at_once_a_second():
    agenda = after_repair()
    assert agenda.next_at() == 100.0
    agenda.look_begins(102.0)
    assert agenda.next_at() == 102.0 + LOOK
