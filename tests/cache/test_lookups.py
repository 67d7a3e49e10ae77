"""The lookup cache against a plain specification of it, and Cilium's cache scenarios 60 to 69."""

from __future__ import annotations

import os
from collections import Counter
from itertools import count
from math import floor, inf

import pytest
from helpers.engine.core import leases
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from dnsproxy.cache.leases import Lookup, Record
from dnsproxy.cache.lookups import PAIRS_PER_NAME, UNLIMITED, LookupCache, Reverse
from dnsproxy.cache.schedule import MAX_WAIT
from dnsproxy.wire.names import from_text

DEEP = bool(os.environ.get("DNSPROXY_DEEP"))
A, B, C = map(from_text, ("a.example", "b.example", "c.example"))
ONE, TWO, THREE, SIX = b"\xc0\x00\x02\x01", b"\xc0\x00\x02\x02", b"\xc0\x00\x02\x03", bytes(15) + b"\x06"


def cache(minimum_ttl=0, addresses_per_name=0, max_names=1000, **options):
    return LookupCache(minimum_ttl, addresses_per_name, max_names, **options)


def collect(this, now, budget=10**9):
    """Collect to the end, in steps of `budget`."""
    removed = []
    for _ in range(100_000):
        step = this.collect(now, budget)
        removed += step.removed
        if not step.more:
            return removed
    raise AssertionError("collection does not end")


def assert_consistent(this):
    """Both maps and the counts agree, and every name waits in one bucket that is not late."""
    pairs = set(leases(this))
    names, entries = sorted({name for name, _ in pairs}), this._entries
    assert len(pairs) == this.pairs
    assert {(name, address) for address in this._names for name in this.holders(address)} == pairs
    assert set(this._names) == {address for _, address in pairs}
    assert sorted(entries) == sorted(this.walk()) == names
    assert [entry.place for entry in this._list] == list(range(len(this)))
    buckets = this._schedule._buckets
    assert sorted(this._schedule._seconds) == sorted(buckets)
    assert sorted(name for bucket in buckets.values() for name in bucket) == names
    assert all(name in buckets[entry.bucket.due] for name, entry in entries.items())
    earliest = {name: min(lookup for _, lookup in entry.items()).expiry for name, entry in entries.items()}
    assert all(entries[name].bucket.due <= floor(earliest[name]) + 1 for name in names)


# Cilium's scenarios


def test_only_unexpired_addresses_remain_each_once():  # 60
    this = cache()
    for second in range(4):
        this.learn(A, (bytes((10, 0, 0, second)),), 10 - 2 * second, 0.0)
        this.learn(A, (bytes((10, 0, 0, second)),), 1, 0.0)
    for second in range(12):
        collect(this, float(second))
        alive = [bytes((10, 0, 0, n)) for n in range(4) if 10 - 2 * n >= second]
        assert sorted(this.addresses(A)) == alive


def test_forcing_an_absent_name_out_changes_nothing():  # 61
    this = cache()
    for name in (A, B):
        this.learn(name, (ONE,), 60, 0.0)
    before = leases(this)
    assert this.force(C, inf) == 0
    assert leases(this) == before
    assert collect(this, 0.0) == []


def test_forcing_a_name_out_leaves_the_others():  # 62
    this = cache()
    for name in (A, B):
        this.learn(name, (ONE, TWO), 60, 5.0)
    assert this.force(A, 6.0) == 2
    assert set(leases(this)) == {(B, ONE), (B, TWO)}
    assert set(collect(this, 6.0)) == {(A, ONE), (A, TWO)}


@pytest.mark.parametrize("addresses", [(ONE, TWO), (TWO, ONE), (TWO,), (TWO, TWO)])
def test_an_older_answer_shortens_nothing_whatever_its_order(addresses):
    this = cache()
    this.learn(A, (ONE, TWO), 60, 5.0)
    before = leases(this)
    assert this.learn(A, addresses, 50, 4.0) == ()
    assert leases(this) == before


def test_part_of_an_answer_extends_that_part_and_all_of_it_in_any_order_all():
    this = cache()
    this.learn(A, (ONE, TWO, THREE), 60, 0.0)
    this.learn(A, (THREE, TWO, ONE), 60, 1.0)
    assert leases(this) == dict.fromkeys([(A, ONE), (A, TWO), (A, THREE)], Lookup(61.0, 1.0, 60))
    this.learn(A, (TWO, TWO, ONE), 60, 2.0)
    assert {address: lookup.looked_up for (_, address), lookup in leases(this).items()} == {
        ONE: 2.0, TWO: 2.0, THREE: 1.0
    }  # fmt: skip


def test_what_two_caches_learn_from_one_answer_is_there_once():
    addresses = (ONE, TWO)
    for this in (cache(), cache()):
        this.learn(A, addresses, 60, 0.0)
        assert this.addresses(A) is addresses


def test_names_of_a_shared_address_are_sorted_and_live_by_their_own_leases():  # 63
    this = cache()
    this.learn(B, (ONE,), 4, 0.0)
    this.learn(A, (ONE,), 2, 0.0)
    collect(this, 1.0)
    assert sorted(this.holders(ONE)) == [A, B]
    collect(this, 3.0)
    assert sorted(this.holders(ONE)) == [B]
    collect(this, 5.0)
    assert sorted(this.holders(ONE)) == []


def test_the_records_of_a_name_list_every_lookup_once():  # 64
    this = cache()
    this.learn(A, (ONE, TWO), 60, 0.0)
    this.learn(A, (TWO, SIX), 60, 1.0)
    assert sorted(this.records_of(A)) == [
        Record(A, Lookup(60.0, 0.0, 60), (ONE,)),
        Record(A, Lookup(61.0, 1.0, 60), (TWO, SIX)),
    ]
    assert this.records_of(B) == []


def test_loaded_records_keep_their_times():  # 65
    first, second = cache(), cache(minimum_ttl=3600)
    first.learn(A, (ONE, TWO), 10, 0.0)
    second.load(first.records_of(A))
    assert leases(second) == leases(first)
    collect(second, 11.0)
    assert leases(second) == {}


def test_a_minimum_ttl_raises_the_lease():  # 66
    this = cache(minimum_ttl=60)
    this.learn(A, (ONE,), 3, 0.0)
    assert this.lookup(A, ONE) == Lookup(expiry=60.0, looked_up=0.0, ttl=60)
    assert collect(this, 3.0) == []
    assert collect(this, 70.0) == [(A, ONE)]


def test_a_lease_is_valid_in_its_last_second():  # 67
    this = cache()
    this.learn(A, (ONE,), 10, 0.0)
    assert collect(this, 10.0) == []
    assert collect(this, 10.9) == []
    assert collect(this, 11.0) == [(A, ONE)]


def test_without_a_limit_nothing_is_trimmed():  # 68
    this = cache(addresses_per_name=0)
    addresses = tuple(n.to_bytes(4, "big") for n in range(3000))
    this.learn(A, addresses, 60, 0.0)
    assert collect(this, 1.0) == []
    assert len(this.addresses(A)) == 3000


def test_a_mark_of_a_name_that_is_gone_harms_nothing():  # 69
    this = cache(addresses_per_name=2)
    this.learn(A, (ONE, TWO, THREE), 60, 0.0)
    this.force(A, inf)
    assert len(collect(this, 1.0)) == 3
    assert len(this) == 0


# Leases


def test_learn_tells_the_addresses_that_are_new_for_the_name():  # 84 to 86
    this = cache()
    assert this.addresses(A) == ()
    assert this.learn(A, (ONE,), 60, 0.0) == (ONE,)
    assert this.learn(A, (ONE, TWO, TWO, SIX), 60, 0.0) == (TWO, SIX)
    assert this.learn(A, (SIX, ONE), 90, 0.0) == ()
    assert this.lookup(A, ONE).ttl == 90
    assert this.learn(B, (ONE,), 60, 0.0) == (ONE,)
    assert this.learn(C, (), 60, 0.0) == ()
    assert sorted(this.walk()) == [A, B]


def test_extending_a_lease_leaves_the_schedule_alone_and_still_holds():
    this = cache()
    this.learn(A, (ONE,), 10, 0.0)
    schedule = {second: dict(bucket) for second, bucket in this._schedule._buckets.items()}
    for second in range(1, 100):
        this.learn(A, (ONE,), 10, float(second))
    assert this._schedule._buckets == schedule
    assert collect(this, 109.0) == []
    assert collect(this, 110.0) == [(A, ONE)]


@pytest.mark.parametrize("ttl", [MAX_WAIT + 10, 10 * MAX_WAIT, 2**31 - 1])
def test_leases_beyond_the_horizon_end_in_time(ttl):
    this = cache()
    this.learn(A, (ONE,), ttl, 0.5)
    for now in range(0, min(ttl, 20 * MAX_WAIT), MAX_WAIT // 7):
        assert collect(this, float(now)) == []
        assert_consistent(this)
    assert collect(this, float(ttl)) == []
    assert collect(this, float(ttl + 1)) == [(A, ONE)]


@given(st.data())
def test_a_walk_may_be_interrupted_by_anything(data):
    this = cache()
    names = [name for name, _ in zip(fresh_names(), range(30), strict=False)]
    stay = set(names[:5])
    this.load([Record(name, Lookup(9e9, 5.0, 60), (ONE,)) for name in data.draw(st.permutations(names[:12]))])
    seen = []
    for name in this.walk():
        seen.append(name)
        other = data.draw(st.sampled_from(names[5:]))
        if not this.force(other, inf):
            this.learn(other, (ONE,), 60, 5.0)
        assert_consistent(this)
        assert len(seen) < 1000
    assert stay <= set(seen)


def test_the_journal_gets_the_names_that_have_changed():
    this = cache(addresses_per_name=1)
    this.learn(A, (ONE,), 60, 0.0)
    assert this.changed is None
    this.changed = set()

    def changed():
        taken, this.changed = this.changed, set()
        return taken

    assert (changed(), this.extended) == (set(), set())
    this.learn(A, (ONE,), 60, 1.0)
    assert (changed(), this.extended) == (set(), {A}), "only its lease is longer"
    this.learn(B, (ONE, TWO), 600, 1.0)
    this.load([Record(C, Lookup(500.0, 1.0, 60), (ONE,))])
    assert changed() == {B, C}
    collect(this, 2.0)
    assert changed() == {B}
    collect(this, 62.0)
    assert (changed(), this.extended) == ({A}, set()), "what has left is no longer among the extended"
    this.force(C, inf)
    assert (changed(), this.overrun) == ({C}, False)


def test_changes_have_a_bound_and_what_is_lost_is_said():
    this = cache(minimum_ttl=60, max_names=10)
    this.changed = set()
    for number, name in zip(range(1000), fresh_names(), strict=False):
        this.learn(name, (ONE,), 0, float(number))
        assert len(this.changed) <= 4 * 10 + 1
    assert this.overrun


# Order does not matter

NAMES = st.sampled_from((A, B, C))
ADDRESSES = st.sampled_from((ONE, TWO, THREE, SIX))
LOOKUPS = st.builds(
    lambda at, ttl: Lookup(at + ttl, at, ttl), st.integers(-9, 9).map(lambda n: n / 2), st.integers(0, 9)
)
RECORDS = st.builds(Record, NAMES, LOOKUPS, st.lists(ADDRESSES, min_size=1, max_size=4).map(tuple))


@pytest.mark.parametrize("feed", ["learn", "load"])
@pytest.mark.parametrize("order", [1, -1])
def test_of_two_lookups_that_end_together_the_later_one_counts(feed, order):
    this = cache()
    for now, ttl in [(0.0, 10), (5.0, 5)][::order]:
        if feed == "learn":
            this.learn(A, (ONE,), ttl, now)
        else:
            this.load([Record(A, Lookup(now + ttl, now, ttl), (ONE,))])
    assert this.lookup(A, ONE) == Lookup(10.0, 5.0, 5)


@given(st.lists(RECORDS, max_size=12), st.randoms(), st.integers(0, 3))
def test_records_in_any_order_give_the_same_cache(records, random, limit):
    """Invariant 5, also with a limit per name, which holds from the next collection on."""
    in_order, shuffled = cache(addresses_per_name=limit), cache(addresses_per_name=limit, minimum_ttl=99)
    in_order.load(records)
    shuffled.load(random.sample(records, len(records)))
    if limit == 0:
        assert leases(shuffled) == leases(in_order)
    for now in (-20.0, 3.0, 7.5):
        collect(shuffled, now)
        collect(in_order, now)
        assert leases(shuffled) == leases(in_order)


# The model: every sighting in a list, no schedule


class Specification:
    """The cache in the plainest words: every sighting in a list, nothing prepared."""

    def __init__(self, minimum_ttl, limit):
        self.minimum_ttl, self.limit = minimum_ttl, limit
        self.sightings = {}
        self.left = set()  # pairs that wait to be reported

    def see(self, name, lookup, addresses):
        new = [a for a in dict.fromkeys(addresses) if (name, a) not in self.sightings]
        for address in addresses:
            self.sightings.setdefault((name, address), []).append(lookup)
        if self.limit and len(self.of(name)) > 2 * self.limit:
            self.left |= self.drop(self.surplus(name))
        return tuple(new)

    def learn(self, name, addresses, ttl, now):
        ttl = max(ttl, self.minimum_ttl)
        return self.see(name, Lookup(now + ttl, now, ttl), addresses)

    def leases(self):
        return {pair: max(seen) for pair, seen in self.sightings.items()}

    def of(self, name):
        return sorted((lookup, a) for (n, a), lookup in self.leases().items() if n == name)

    def surplus(self, name):
        over = max(0, len(self.of(name)) - self.limit) if self.limit else 0
        return {(name, address) for _, address in self.of(name)[:over]}

    def expired(self, now):
        return {pair for pair, lookup in self.leases().items() if lookup.expiry < floor(now)}

    def force(self, name, before):
        old = {(name, address) for lookup, address in self.of(name) if lookup.looked_up < before}
        self.left |= self.drop(old)
        return len(old)

    def drop(self, pairs):
        for pair in pairs:
            del self.sightings[pair]
        return pairs

    def collect(self, now):
        reported, self.left = Counter(self.left), set()
        reported.update(self.drop(self.expired(now)))
        for name in (A, B, C):
            reported.update(self.drop(self.surplus(name)))
        return reported


class CacheMachine(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.real = cache(minimum_ttl=2, addresses_per_name=2)
        self.plain = Specification(2, 2)
        self.now = -40.0  # monotonic time of before the machine started, as restored leases have it

    @rule(
        name=NAMES,
        addresses=st.lists(ADDRESSES, max_size=5).map(tuple),
        ttl=st.sampled_from((0, 1, 3, 9, 8000)),
    )
    def learn(self, name, addresses, ttl):
        new = self.real.learn(name, addresses, ttl, self.now)
        assert new == self.plain.learn(name, addresses, ttl, self.now)

    @rule(record=RECORDS)
    def load(self, record):
        self.real.load([record])
        self.plain.see(*record)

    @rule(seconds=st.sampled_from((0.25, 0.5, 1.0, 1.75, 6.0, 3000.0)))
    def wait(self, seconds):
        self.now += seconds

    @rule(name=NAMES, before=st.integers(-45, 10))
    def force(self, name, before):
        assert self.real.force(name, float(before)) == self.plain.force(name, float(before))

    @rule(budget=st.integers(1, 9))
    def collect(self, budget):
        assert Counter(collect(self.real, self.now, budget)) == self.plain.collect(self.now)

    @rule(budget=st.integers(1, 4))
    def collect_a_piece(self, budget):
        """Report pairs that wait, then end leases, and trim only when no lease is left to end."""
        step = self.real.collect(self.now, budget)
        waited = min(budget, len(self.plain.left))
        reported, removed = set(step.removed[:waited]), set(step.removed[waited:])
        assert len(reported) == waited
        assert reported <= self.plain.left
        self.plain.left -= reported
        expired = self.plain.expired(self.now)
        trimmed = removed - self.plain.drop(removed & expired)
        assert not trimmed or expired <= removed
        assert trimmed in [{pair for name in names for pair in self.plain.surplus(name)} for names in SUBSETS]
        self.plain.drop(trimmed)
        assert step.unreported == 0

    @invariant()
    def same(self):
        assert leases(self.real) == self.plain.leases()
        assert_consistent(self.real)


SUBSETS = [(), (A,), (B,), (C,), (A, B), (A, C), (B, C), (A, B, C)]
CacheMachine.TestCase.settings = settings(max_examples=10_000 if DEEP else 60, stateful_step_count=30)
test_the_cache_does_as_specified = CacheMachine.TestCase


# Bounds (invariant 9)


def fresh_names():
    return (b"%c%06d\x07example\x00" % (6, n) for n in count())


def address_of(number):
    return number.to_bytes(4, "big")


def test_names_never_exceed_their_bound_and_what_leaves_is_reported():
    this = cache(minimum_ttl=60, max_names=50)
    names = [name for name, _ in zip(fresh_names(), range(300), strict=False)]
    reported = []
    for number, name in enumerate(names):
        assert this.learn(name, (address_of(number),), 0, number / 10) == (address_of(number),)
        assert len(this) <= 50
        if number % 40 == 0:
            reported += collect(this, number / 10)
    assert_consistent(this)
    reported += collect(this, 30.0)
    assert sorted([name for name, _ in reported] + list(this.walk())) == names


def test_the_name_that_is_due_first_makes_room():
    this = cache(max_names=3)
    this.learn(A, (ONE,), 30, 0.0)
    this.learn(B, (ONE,), 20, 0.0)
    this.learn(C, (ONE,), 10, 0.0)
    this.learn(C, (ONE,), 40, 1.0)  # extended: the schedule does not know it yet
    this.learn(from_text("d.example"), (ONE,), 5, 2.0)
    assert collect(this, 2.0) == [(B, ONE)]


def test_pairs_have_a_bound_too():
    this = cache(max_names=20, addresses_per_name=10)
    bound = PAIRS_PER_NAME * 20 + 2 * 10
    for number, name in zip(range(200), fresh_names(), strict=False):
        this.learn(name, tuple(address_of(number * 20 + n) for n in range(number % 20)), 60, float(number))
        assert this.pairs <= bound
        assert_consistent(this)
    assert this.pairs > bound - 40


def test_one_name_is_bounded_between_collections():
    this = cache(minimum_ttl=60, addresses_per_name=10)
    for number in range(1000):
        this.learn(A, (address_of(2 * number), address_of(2 * number + 1)), 0, float(number))
        assert len(this.addresses(A)) <= 20
    collect(this, 1000.0)
    assert sorted(this.addresses(A)) == [address_of(n) for n in range(1990, 2000)]


def test_one_name_is_bounded_without_a_limit():
    this = cache(minimum_ttl=60)
    for number in range(100):
        this.learn(A, tuple(address_of(100 * number + n) for n in range(100)), 0, float(number))
    assert UNLIMITED <= len(this.addresses(A)) <= 2 * UNLIMITED
    assert address_of(9999) in this.addresses(A)


def test_pairs_that_leave_without_a_report_are_counted():
    this = cache(minimum_ttl=60, max_names=10)
    for number, name in zip(range(100), fresh_names(), strict=False):
        this.learn(name, (ONE, TWO), 0, float(number))
    step = this.collect(0.0, 1000)
    assert (len(step.removed), step.unreported) == (10, 170)
    assert this.collect(0.0, 1000).unreported == 0


def test_in_a_full_waiting_room_the_longest_wait_ends_first():
    this = cache(minimum_ttl=60, max_names=4)
    names = [name for name, _ in zip(fresh_names(), range(12), strict=False)]
    pressing = []
    for number, name in enumerate(names):
        this.learn(name, (ONE,), 0, float(number))
        pressing.append(this.pressing)
    assert pressing == [False] * 6 + [True] * 6  # 4 names and 2 that wait, then more
    step = this.collect(12.0, 1000)
    assert ([name for name, _ in step.removed], step.unreported) == (names[4:8], 4)
    assert not this.pressing


def test_what_was_forced_out_is_not_lost_to_a_flood():
    this = cache(minimum_ttl=60, max_names=4, addresses_per_name=100)
    for name in (A, B, C):
        this.learn(name, (ONE, TWO, THREE, SIX), 0, 0.0)
    for name in (A, B, C):
        this.force(name, inf)
    assert this.pressing
    for number, name in zip(range(6), fresh_names(), strict=False):
        this.learn(name, (ONE,), 0, float(number))
    step = this.collect(6.0, 1000)
    assert (len(step.removed), step.unreported) == (12, 2)


def test_the_schedule_never_outgrows_the_names():
    this = cache(minimum_ttl=60, max_names=100)
    for number, name in zip(range(5000), fresh_names(), strict=False):
        now = number / 10
        this.learn(name, (ONE,), number * 7919 % 100_000, now)
        if number % 3 == 0:
            this.force(name, inf)
        if number % 100 == 0:
            collect(this, now)
        assert max(this._schedule._seconds, default=0) <= now + MAX_WAIT + 1
    assert_consistent(this)
    assert len(this) <= 100


@pytest.mark.parametrize("names", [10_000, pytest.param(160_000, marks=pytest.mark.deep)])
def test_many_names_on_one_address_leave_in_bounded_steps(names):
    this = cache(max_names=names)
    for _, name in zip(range(names), fresh_names(), strict=False):
        this.learn(name, (ONE,), 60, 0.0)
    steps = []
    while not steps or steps[-1].more:
        steps.append(this.collect(61.0, 500))
    assert max(step.spent for step in steps) <= 501
    assert sum(len(step.removed) for step in steps) == names
    assert list(this.holders(ONE)) == []


@pytest.mark.parametrize("work", ["leases", "trimming", "drain"])
def test_a_step_ends_with_the_name_that_exhausts_its_budget(work):
    this = cache(addresses_per_name=2)
    for name in (A, B, C):
        this.learn(name, (ONE, TWO, THREE), 60, 0.0)
    step = this.drain(5) if work == "drain" else this.collect(61.0 if work == "leases" else 1.0, 5)
    assert (len({name for name, _ in step.removed}), step.more) == (2, True)


@pytest.mark.parametrize("drains", [True, False])
def test_work_is_left_while_pairs_wait_for_their_report(drains):
    this = cache()
    this.learn(A, (ONE, TWO), 60, 0.0)
    this.force(A, inf)
    steps = [this.drain(budget) if drains else this.collect(1.0, budget) for budget in (1, 10)]
    assert [step.more for step in steps] == [True, False]


def test_a_new_address_of_a_known_name_evicts_no_name_from_a_full_cache():
    this = cache(max_names=2)
    for name, address in ((A, ONE), (B, ONE), (B, TWO)):
        this.learn(name, (address,), 60, 0.0)
    assert set(leases(this)) == {(A, ONE), (B, ONE), (B, TWO)}


def test_an_answer_that_would_exceed_the_bound_of_pairs_evicts_a_name():
    this = cache(max_names=10, addresses_per_name=20)  # 120 pairs
    for number, name in zip(range(7), fresh_names(), strict=False):
        this.learn(name, tuple(map(address_of, range(20))), 60, float(number))
    assert (len(this), this.pairs) == (6, 120)


@pytest.mark.parametrize(("names", "left"), [(0, 1), (5, 4)])
def test_if_zombies_take_all_the_room_an_answer_is_learned_and_evicts_only_a_few_names(names, left):
    this = cache(max_addresses=10)
    for _, name in zip(range(names), fresh_names(), strict=False):
        this.learn(name, (ONE,), 60, 0.0)
    this.zombies = 10
    assert this.learn(A, (TWO,), 60, 1.0) == (TWO,)
    assert len(this) == left


def test_a_name_that_loses_nothing_is_not_stored_again():
    this = cache()
    this.learn(A, (ONE,), 60, 5.0)
    this.changed = set()
    this.force(A, 1.0)
    assert this.changed == set()


def test_a_value_that_is_linked_twice_is_there_once():
    names, reverse = [name for name, _ in zip(fresh_names(), range(12), strict=False)], Reverse()
    for number, name in enumerate(names, 1):
        reverse.link([ONE], name)
        reverse.link([ONE], bytes(bytearray(name)))  # equal, but another object
        assert sorted(reverse.of(ONE)) == names[:number]


def test_a_name_that_is_not_in_the_cache_has_no_lookup():
    assert cache().lookup(A, ONE) is None


def test_without_a_journal_no_extended_name_is_kept_for_it():
    this = cache()
    for now in (0.0, 1.0):
        this.learn(A, (ONE,), 60, now)
    assert this.extended == set()


def test_an_address_counts_as_gained_until_its_last_name_leaves():
    this = cache()
    for name in (A, B):
        this.learn(name, (ONE,), 60, 0.0)
    this.force(A, inf)
    assert this.gained == {ONE}
    this.force(B, inf)
    assert this.gained == set()


def test_a_released_pair_leaves_without_a_report_and_its_name_with_the_last_one():
    this = cache()
    this.learn(A, (ONE, TWO), 60, 0.0)
    assert [this.release(A, address) for address in (ONE, ONE, THREE)] == [True, False, False]
    assert (this.addresses(A), collect(this, 1.0)) == ((TWO,), [])
    assert this.release(A, TWO)
    assert len(this) == 0
    assert_consistent(this)


def test_after_a_suspend_the_leases_end_earlier():
    this = cache()
    this.learn(A, (ONE,), 60, 0.0)
    this.age(50.0, 1.0)
    assert_consistent(this)
    assert (collect(this, 10.0), collect(this, 11.0)) == ([], [(A, ONE)])


def test_a_drained_cache_reports_everything():
    this = cache(addresses_per_name=2)
    this.learn(A, (ONE, TWO), 60, 0.0)
    this.learn(B, (ONE,), 60, 0.0)
    this.learn(C, (SIX,), 60, 0.0)
    this.force(C, 1.0)
    removed, more = [], True
    while more:
        step = this.drain(1)
        removed, more = removed + step.removed, step.more
    assert sorted(removed) == [(A, ONE), (A, TWO), (B, ONE), (C, SIX)]
    assert (len(this), this.pairs) == (0, 0)
    assert_consistent(this)


def test_different_addresses_have_a_bound_and_the_names_asked_longest_ago_leave():
    this = cache(minimum_ttl=60, max_addresses=10)
    names = [name for name, _ in zip(fresh_names(), range(30), strict=False)]
    for number, name in enumerate(names):
        this.learn(name, (bytes((10, 0, 0, number)), bytes((10, 0, 1, number))), 0, float(number))
        assert len(this._names) <= 10
    assert set(this.walk()) == set(names[-5:])
    assert this.pressing


def test_force_spares_addresses_that_were_looked_up_since():
    this = cache()
    this.learn(A, (ONE, TWO), 60, 5.0)
    this.learn(A, (TWO,), 60, 6.0)
    assert [this.force(A, before) for before in (5.0, 6.0, 6.0)] == [0, 1, 0]
    assert this.addresses(A) == (TWO,)


def test_no_sighting_shortens_a_lease():
    this = cache()
    this.learn(A, (ONE,), 100, 0.0)
    this.learn(A, (ONE,), 5, 1.0)
    assert this.lookup(A, ONE).expiry == 100.0


def test_reads_return_expired_pairs_until_they_are_collected():
    this = cache()
    this.learn(A, (ONE,), 1, 0.0)
    this.learn(B, (ONE,), 900, 800.0)
    assert this.addresses(A) == (ONE,)
    assert sorted(this.holders(ONE)) == [A, B]
    collect(this, 900.0)
    assert sorted(this.holders(ONE)) == [B]


def test_a_shorter_lease_beside_a_longer_one_ends_in_time():
    this = cache()
    this.learn(A, (ONE,), 1000, 0.0)
    this.learn(A, (TWO,), 10, 0.0)
    assert collect(this, 11.0) == [(A, TWO)]


@given(st.lists(RECORDS, max_size=12), st.integers(1, 3), st.integers(1, 5))
def test_small_steps_collect_the_same(records, limit, budget):
    whole, stepped = cache(addresses_per_name=limit), cache(addresses_per_name=limit)
    whole.load(records)
    stepped.load(records)
    for now in (-20.0, 3.0, 7.5, 40.0):
        assert Counter(collect(stepped, now, budget)) == Counter(collect(whole, now))
        assert leases(stepped) == leases(whole)
