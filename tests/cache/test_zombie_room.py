"""Which zombies go when a set or a cache lacks room, and when an eviction waits for a pass."""

from __future__ import annotations

import pytest
from helpers.engine.zombie_world import ONE, THREE, TWO, A, B, C, collect, gone, mark, numbered, scan, zombies

from dnsproxy.cache.lookups import LookupCache
from dnsproxy.cache.zombies import DEPARTED, NAMES, OVERSHOOT, Shortage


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


def test_a_shortage_spares_a_renewed_zombie_that_no_pass_has_looked_for():
    these = zombies()
    these.enable_renewals()
    these.add(A, (0).to_bytes(4), 0.0)
    assert relieve(these, shortage(1, is_urgent=True)) == [0]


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
    for step, (removed, _) in enumerate(these.collect(2.0, LookupCache(0, 0, 10))):
        told += removed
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
    for removed, _ in these.collect(2.0, LookupCache(0, 0, 10)):
        if removed and removed[0].name == C:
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


def test_a_name_above_its_limit_is_shrunk_after_the_pass_although_its_zombies_sleep():
    these = zombies(per_name=2, grace=1000.0)
    these.passes.prompt = these.passes.reads_notes = True
    for address in (ONE, TWO, THREE):
        these.add(A, address, 0.0)
    scan(these, 1.0)
    assert collect(these, 2.0) == set()
    for zombie in these.watched():
        zombie.note_read = these.passes.completed
    assert collect(these, 3.0) == gone("limit", (A, ONE))


@pytest.mark.parametrize(
    ("is_used", "is_listed", "is_connected", "victim"),
    [
        (True, False, False, TWO),
        (False, True, False, TWO),
        (False, True, True, ONE),
        (False, False, False, ONE),
    ],
)
def test_an_idle_zombie_that_was_used_or_has_a_listed_name_outlasts_a_younger_one(
    is_used, is_listed, is_connected, victim
):
    these = zombies(maximum=1, grace=1000.0)
    these.spells_out = lambda name: is_listed and name == B
    these.add(A, ONE, 0.0)
    these.add(B, ONE, 0.0)
    these.add(C, TWO, 2.0)
    if is_used:
        these.note_use(ONE, 1.0)
    scan(these, 3.0, *([ONE, TWO] if is_connected else []))
    assert {pair.address for pair in collect(these, 4.0)} == {victim}


def test_an_ordinary_idle_zombie_goes_at_once_although_new_ones_could_replace_it():
    these = idle(2, maximum=2)
    these.add(C, ONE, 1.5)
    assert collect(these, 2.0) == gone("limit", (B, (0).to_bytes(4)))


@pytest.mark.parametrize("moment", range(10))
def test_a_zombie_whose_rank_changes_during_a_shortage_can_still_be_evicted(moment):
    these = idle(3, listed=3, chunk=1)
    these.shortages = [shortage(3)]
    for step, _ in enumerate(these.collect(2.0, LookupCache(0, 0, 10))):
        if step == moment:
            these.note_use((2).to_bytes(4), 1.5)
    assert len(these) == 0


def test_a_name_may_be_forced_out_while_the_oldest_names_are_removed():
    these = zombies(maximum=1, chunk=1)
    for number in range(NAMES + 2):
        these.add(numbered(number), ONE, 0.0)
    for removed, _ in these.collect(1.0, LookupCache(0, 0, 10)):
        if removed:
            these.forget(numbered(1), ONE, 1.0)
    assert these.pairs == len(these.of(ONE).names) == NAMES


def test_too_many_names_make_the_zombies_overfull():
    these = zombies(maximum=1)
    for number in range(2 * NAMES + OVERSHOOT + 1):
        assert not these.overfull
        these.add(numbered(number), ONE, 0.0)
    assert these.overfull


@pytest.mark.parametrize("lack", [shortage(20, reserved=20), shortage(20, share=20)])
def test_a_shortage_asks_for_one_size_in_each_step(lack):
    these, asked = idle(20, listed=20), []
    these.shortages = [lack._replace(size_of=lambda zombie: asked.append(zombie) or 1)]
    for _ in these.collect(2.0, LookupCache(0, 0, 10)):
        assert len(asked) <= 2
        asked.clear()
    assert len(these) == 20
