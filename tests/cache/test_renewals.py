"""Each pair of name and address has its own time for the next question, which takes little memory."""

import tracemalloc
from math import inf

import pytest

from dnsproxy.cache.leases import FEW
from dnsproxy.cache.passes import Passes
from dnsproxy.cache.questions import Question
from dnsproxy.cache.zombies import Zombies
from dnsproxy.wire.names import from_text

OLDER, NEWER, ADDRESS = from_text("older.test"), from_text("newer.test"), bytes(4)
NOW = 100.0


def make_zombies():
    zombies = Zombies(10_000, 100, grace=0.0, unobserved=0.0, passes=Passes())
    zombies.enable_renewals()
    return zombies


def confirm(zombies, name, due_at):
    zombies.renewals.answered(name, [ADDRESS], {ADDRESS}, NOW, due_at)


def due_times(zombies):
    return zombies.renewals.due_at(OLDER, ADDRESS), zombies.renewals.due_at(NEWER, ADDRESS)


@pytest.fixture
def zombies():
    """One address with two names, which are due at 1,000 and 2,000."""
    zombies = make_zombies()
    for name, due_at in (OLDER, 1_000.0), (NEWER, 2_000.0):
        zombies.add(name, ADDRESS, NOW)
        confirm(zombies, name, due_at)
    return zombies


def test_each_name_of_an_address_becomes_due_at_its_own_time(zombies):
    zombies.renewals.schedule(OLDER, ADDRESS, 1_500.0)
    assert zombies.renewals.schedule(NEWER, ADDRESS, 1_500.0) == 2_000.0
    assert list(zombies.renewals.due) == [Question(OLDER, 4)]


@pytest.mark.parametrize("change", [Zombies.add, Zombies.forget], ids=["new lease", "gone"])
@pytest.mark.parametrize(("name", "expected"), [(OLDER, (inf, 2_000.0)), (NEWER, (1_000.0, inf))])
def test_a_pair_loses_only_its_own_time(zombies, change, name, expected):
    change(zombies, name, ADDRESS, NOW)
    assert due_times(zombies) == expected


def test_a_name_without_a_renewal_does_not_inherit_the_time_of_one_that_is_gone(zombies):
    zombies.add(NEWER, ADDRESS, NOW)
    zombies.forget(OLDER, ADDRESS, NOW)
    assert due_times(zombies) == (inf, inf)


@pytest.mark.parametrize("name", [OLDER, NEWER])
def test_the_last_result_counts(zombies, name):
    renewals = zombies.renewals
    renewals.unanswered(name, [ADDRESS], NOW, 500.0)
    assert renewals.due_at(name, ADDRESS) == 500.0
    renewals.answered(name, [ADDRESS], set(), NOW, 3_000.0)
    assert renewals.lost_at(name, ADDRESS) == NOW
    confirm(zombies, name, 4_000.0)
    assert (renewals.lost_at(name, ADDRESS), renewals.due_at(name, ADDRESS)) == (-inf, 4_000.0)


def test_an_address_with_many_names_keeps_a_time_for_each(zombies):
    for number in range(FEW):
        zombies.add(from_text(f"n{number}.test"), ADDRESS, NOW)
    confirm(zombies, OLDER, 3_000.0)
    assert due_times(zombies) == (3_000.0, 2_000.0)


def test_a_confirmed_pair_takes_no_more_memory_than_before_its_renewal():
    zombies = make_zombies()
    pairs = [(from_text(f"n{number}.test"), number.to_bytes(4)) for number in range(2_000)]
    for name, address in pairs:
        zombies.add(name, address, NOW)
    tracemalloc.start()
    try:
        for name, address in pairs:
            zombies.renewals.answered(name, [address], {address}, NOW, 1_000.0)
        zombies.renewals.changed.clear()  # as the next round does
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < len(pairs)
