"""Which zombies go when a set or a cache lacks room, and when an eviction waits for a pass."""

from __future__ import annotations

import pytest
from zombie_world import ONE, THREE, TWO, A, B, C, collect, mark, numbered, scan, zombies

from dnsproxy.cache.lookups import LookupCache
from dnsproxy.cache.zombies import DEPARTED, NAMES, Shortage


def idle(count, *, listed=0, **settings):
    """Return sleeping idle zombies with the numbers up to `count`. The policy lists the first `listed`."""
    these = zombies(grace=1000.0, per_name=0, **settings)
    these.passes.prompt, these.spells_out = True, A.__eq__
    for number in range(count):
        these.add(A if number < listed else B, number.to_bytes(4), 0.0)
    scan(these, 1.0)
    collect(these, 1.0)
    return these


def numbers(these):
    return sorted(int.from_bytes(zombie.address) for zombie in these)


def shortage(excess, reserved=0, size_of=lambda zombie: 1, *, is_urgent=False, share=0.0):
    return Shortage(excess, reserved, size_of, is_urgent, share)


def relieve(these, lack, now=2.0):
    these.shortages = [lack]
    collect(these, now)
    return numbers(these)


def is_pass_wanted(these):
    return these.passes.wanted > these.passes.begun


# A set that is nearly full


@pytest.mark.parametrize(
    ("listed", "lack", "left"),
    [
        pytest.param(0, shortage(2), [2, 3, 4, 5], id="the oldest go"),
        pytest.param(0, shortage(4, size_of=lambda zombie: 3), [2, 3, 4, 5], id="three elements each"),
        pytest.param(0, shortage(2, size_of=lambda z: z.address[3] % 2), [0, 2, 4, 5], id="in another set"),
        pytest.param(0, shortage(2, reserved=6), [2, 3, 4, 5], id="no reserve for ordinary ones"),
        pytest.param(2, shortage(2), [0, 1, 4, 5], id="listed names go last"),
        pytest.param(4, shortage(6, reserved=2), [2, 3], id="listed names keep their reserve"),
        pytest.param(0, shortage(6, share=4), [2, 3, 4, 5], id="an endpoint keeps its share"),
        pytest.param(0, shortage(1, share=4), [1, 2, 3, 4, 5], id="no more than the excess"),
        pytest.param(0, shortage(6, share=6), [0, 1, 2, 3, 4, 5], id="within its share"),
        pytest.param(2, shortage(6, reserved=2, share=1), [0, 1], id="the reserve in a shared set"),
    ],
)
def test_a_shortage_evicts_idle_zombies_until_there_is_room(listed, lack, left):
    these = idle(6, listed=listed)
    assert relieve(these, lack) == left
    assert not is_pass_wanted(these)
    collect(these, 3.0)
    assert numbers(these) == left, "a shortage counts for one round"


@pytest.mark.parametrize("has_new", [True, False])
def test_a_shortage_spares_what_may_have_a_connection_and_asks_for_a_pass_if_that_can_help(has_new):
    these = idle(3)
    scan(these, 2.0, (1).to_bytes(4))
    scan(these, 3.0, (2).to_bytes(4))
    if has_new:
        these.add(B, (3).to_bytes(4), 4.0)
    assert relieve(these, shortage(10, is_urgent=True), 5.0) == ([1, 2, 3] if has_new else [1, 2])
    assert is_pass_wanted(these) is has_new


def test_without_conntrack_a_shortage_evicts_only_zombies_that_count_as_unused():
    these = zombies(unobserved=60.0)
    these.enable_renewals()
    these.passes.observing = False
    these.add(A, (0).to_bytes(4), 0.0)
    these.add(B, (1).to_bytes(4), 50.0)
    assert relieve(these, shortage(2), 70.0) == [1]


@pytest.mark.parametrize(
    ("is_urgent", "is_prompt", "waits"), [(False, True, True), (True, True, False), (False, False, False)]
)
def test_a_shortage_waits_for_unread_notes_unless_it_is_urgent_or_no_pass_comes(is_urgent, is_prompt, waits):
    these = idle(6, chunk=1)
    these.passes.reads_notes, these.passes.prompt = True, is_prompt
    left = relieve(these, shortage(2, is_urgent=is_urgent))
    assert left == ([0, 1, 2, 3, 4, 5] if waits else [2, 3, 4, 5])
    assert is_pass_wanted(these) is waits
    assert numbers(these.watched()) == ([0, 1, 2] if waits else [2])
    collect(these, 3.0)
    assert these.watched() == [], "the shortage is over"


@pytest.mark.parametrize("moment", range(14))
@pytest.mark.parametrize("limit", ["shortage", "maximum"])
def test_a_zombie_may_be_forced_out_at_any_step_of_an_eviction(limit, moment):
    these = idle(4, listed=4, chunk=1)
    if limit == "shortage":
        these.shortages = [shortage(4)]
    else:
        these._maximum = 1
    told = []
    for step, (gone, _) in enumerate(these.collect(2.0, LookupCache(0, 0, 10))):
        told += gone
        if step == moment:
            these.forget(A, (1).to_bytes(4), 2.0)
    assert numbers(these) == ([] if limit == "shortage" else [3])
    assert these.evicted == len(told)


# A cache that is nearly full


def cache_for(these, room):
    cache = LookupCache(0, 0, 10, max_addresses=room)
    cache.zombies = len(these)
    return cache


@pytest.mark.parametrize(
    ("count", "reads_notes", "left"), [(90, False, 90), (92, False, 80), (92, True, 92), (96, True, 80)]
)
def test_a_nearly_full_cache_frees_a_fifth_of_its_room(count, reads_notes, left):
    these = idle(count)
    these.passes.reads_notes = reads_notes
    collect(these, 2.0, cache_for(these, 100))
    assert len(these) == left


def test_listed_names_may_keep_half_of_a_full_cache():
    these = idle(60, listed=60)
    cache = cache_for(these, 100)
    cache.learn(C, tuple(number.to_bytes(16) for number in range(40)), 60, 1.0)
    collect(these, 2.0, cache)
    assert len(these) == 50


@pytest.mark.parametrize("limit", ["shortage", "cache", "maximum"])
def test_the_names_of_a_large_eviction_are_all_remembered(limit):
    count = DEPARTED + 50
    these = idle(count, maximum=count)
    cache = cache_for(these, 1) if limit == "cache" else None
    if limit == "shortage":
        these.shortages = [shortage(count)]
    if limit == "maximum":
        for number in range(count):
            these.add(C, number.to_bytes(16), 1.5)
    collect(these, 2.0, cache)
    assert (len(these.departed), these.evicted_at) == (count, 2.0)


# The limits


def test_the_limit_waits_for_the_notes_of_its_next_victims_and_then_spares_the_used_one():
    these = idle(6, maximum=6, chunk=1)
    these.passes.reads_notes = True
    these.add(C, ONE, 1.5)
    these.add(C, TWO, 1.5)
    assert collect(these, 2.0) == set()
    assert numbers(these.watched()) == [0, 1, 2, 3]

    scan(these, 3.0)
    these.note_use((0).to_bytes(4), 2.5)
    for zombie in these.watched():
        zombie.note_read = these.passes.completed
    assert {pair.address for pair in collect(these, 4.0)} == {(1).to_bytes(4), (2).to_bytes(4)}
    assert numbers(these.watched()) == [3], "it would be next"


def test_a_zombie_that_is_added_again_while_it_is_evicted_is_ranked_anew():
    these = zombies(maximum=1, chunk=1)
    for name in (A, B, C):
        these.add(name, ONE, 0.0)
    these.add(A, TWO, 1.0)
    for gone, _ in these.collect(2.0, LookupCache(0, 0, 10)):
        if gone and gone[0].name == C:
            mark(these, these.passes.begin(), 2.0)
            these.add(A, ONE, 2.0)
    assert (list(these.of(ONE).names), these.of(TWO)) == ([A, B], None)


def test_only_zombies_above_an_equal_share_lose_names():
    these = zombies(maximum=3)
    for address, count in ((ONE, NAMES - 1), (TWO, NAMES + 2), (THREE, 3 * NAMES)):
        for number in range(count):
            these.add(numbered(number), address, 0.0)
    collect(these, 1.0)
    assert [len(zombie.names) for zombie in these] == [NAMES - 1, NAMES, NAMES + 1]
