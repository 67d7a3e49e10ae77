"""Collection over all caches, with answers arriving between any two steps."""

from __future__ import annotations

import os
from math import inf

import pytest
from helpers.engine.core import leases

from dnsproxy.cache.caches import Caches
from dnsproxy.cache.gc import STEP_BUDGET, Collector
from dnsproxy.cache.zombies import Gone
from dnsproxy.wire.names import from_text

DEEP = bool(os.environ.get("DNSPROXY_DEEP"))
A, B, C = map(from_text, ("a.example", "b.example", "c.example"))
ONE, TWO, THREE, SIX = b"\xc0\x00\x02\x01", b"\xc0\x00\x02\x02", b"\xc0\x00\x02\x03", bytes(15) + b"\x06"


def caches(minimum_ttl=0, addresses_per_name=1000, names_per_endpoint=1000, **settings):
    return Caches(
        minimum_ttl=minimum_ttl,
        addresses_per_name=addresses_per_name,
        names_per_endpoint=names_per_endpoint,
        **settings,
    )


def scan(these, at, **alive):
    """Do one whole pass; `alive` are an endpoint's addresses with connections."""
    serial = these.passes.begin()
    for key, addresses in alive.items():
        for _ in these.zombies[key].mark(serial, at, set(addresses)):
            pass
    these.passes.complete(serial, at)


def undead(these, key):
    return {(name, zombie.address) for zombie in these.zombies[key] for name in zombie.names}


def observe(these, key, name, addresses, ttl, now):
    these.of(key).learn(name, addresses, ttl, now)


def pairs(cache):
    return set(leases(cache))


def run(collector, now, budget=STEP_BUDGET):
    """Do one round; return the pairs told as removed per endpoint."""
    removed = {}
    for _ in range(100_000):
        step = collector.step(now, budget)
        for key, left in step.removed.items():
            removed.setdefault(key, set()).update((pair.name, pair.address) for pair in left)
        if step.done:
            return removed
    raise AssertionError("the round does not end")


def test_a_round_over_nothing_is_done_at_once():
    step = Collector(caches()).step(0.0)
    assert (step.removed, step.unreported, step.done) == ({}, 0, True)


def test_an_expired_pair_leaves_its_endpoint():
    these = caches()
    observe(these, "default/ci", A, (ONE, TWO), 10, 0.0)
    observe(these, "default/ci", A, (TWO,), 60, 0.0)
    collector = Collector(these)
    assert run(collector, 10.0) == {}
    assert run(collector, 11.0) == {"default/ci": {(A, ONE)}}
    assert pairs(these.of("default/ci")) == {(A, TWO)}
    assert collector.names_deleted == 1


def test_a_name_of_many_addresses_leaves_whole():
    these = caches()
    addresses = tuple(bytes((198, 51, 100, number)) for number in range(200))
    observe(these, "one", A, addresses, 10, 0.0)
    expected = {(A, address) for address in addresses}
    assert run(Collector(these), 11.0, budget=20) == {"one": expected}


def test_without_zombies_a_pair_that_leaves_the_cache_is_gone_and_remembered():
    these = caches(addresses_per_name=1)
    observe(these, "one", A, (ONE,), 10, 0.0)
    observe(these, "one", B, (ONE,), 60, 0.0)
    observe(these, "one", B, (TWO,), 70, 0.0)
    observe(these, "one", C, (ONE,), 60, 0.0)
    these.of("one").force(C, 1.0)
    step = Collector(these).step(11.0)
    assert set(step.removed["one"]) == {Gone(A, ONE, "off"), Gone(B, ONE, "off"), Gone(C, ONE, "off")}
    [(address, departed)] = these.zombies["one"].departed.items()
    assert (address, departed.when, set(departed.names), departed.cause) == (ONE, 11.0, {A, B, C}, "off")
    assert (these.zombies["one"].evicted, len(these.zombies["one"])) == (0, 0)


def test_a_removed_endpoint_takes_its_pairs_along():
    these = caches()
    observe(these, "one", A, (ONE, TWO), 60, 0.0)
    observe(these, "one", B, (THREE,), 60, 0.0)
    observe(these, "two", A, (ONE,), 60, 0.0)
    these.drop("one")
    these.drop("never seen")
    assert run(Collector(these), 1.0, budget=1) == {"one": {(A, ONE), (A, TWO), (B, THREE)}}
    assert list(these.endpoints) == ["two"]


def test_an_endpoint_that_comes_back_keeps_what_it_learned_again():
    these = caches()
    observe(these, "one", A, (ONE, TWO), 60, 0.0)
    these.drop("one")
    observe(these, "one", A, (ONE,), 60, 1.0)
    assert run(Collector(these), 2.0) == {"one": {(A, TWO)}}


def test_a_pair_that_was_learned_again_is_not_told_as_removed():
    these = caches()
    observe(these, "one", A, (ONE,), 60, 0.0)
    these.of("one").force(A, inf)
    observe(these, "one", A, (ONE,), 60, 1.0)
    assert run(Collector(these), 2.0) == {}
    assert pairs(these.of("one")) == {(A, ONE)}


def test_a_pair_learned_again_in_the_middle_of_a_round_stays():
    these = caches()
    for name in (A, B, C):
        observe(these, "one", name, (ONE,), 10, 0.0)
    collector = Collector(these)
    while not (step := collector.step(11.0, budget=1)).removed:
        pass
    assert {pair.name for pair in step.removed["one"]} == {A, B, C}
    observe(these, "one", B, (ONE,), 60, 11.0)
    assert run(collector, 11.0) == {}
    assert pairs(these.of("one")) == {(B, ONE)}


def test_names_deleted_counts_a_name_once_for_each_endpoint():
    these = caches()
    for key in ("one", "two"):
        observe(these, key, A, (ONE, TWO), 10, 0.0)
        observe(these, key, B, (ONE, TWO), 99, 0.0)
    collector = Collector(these)
    run(collector, 11.0, budget=1)
    assert collector.names_deleted == 2
    run(collector, 100.0, budget=1)
    assert collector.names_deleted == 4


# Zombies


def test_an_expired_record_stays_as_a_zombie_for_its_endpoint():  # Cilium's scenario 92
    these = caches(zombies_per_endpoint=10)
    observe(these, "one", A, (ONE,), 10, 0.0)
    collector = Collector(these)
    assert run(collector, 11.0) == {}
    assert (pairs(these.of("one")), undead(these, "one")) == (set(), {(A, ONE)})
    scan(these, 12.0, one=[ONE])
    scan(these, 13.0)
    assert run(collector, 14.0, budget=1) == {"one": {(A, ONE)}}
    assert undead(these, "one") == set()


def test_every_way_out_of_the_cache_leads_to_the_zombies():
    these = caches(addresses_per_name=1, names_per_endpoint=3, zombies_per_endpoint=10)
    ttl, limit, forced, bound = (from_text(f"{way}.example") for way in ("ttl", "limit", "forced", "bound"))
    observe(these, "one", bound, (ONE,), 1, 0.0)
    observe(these, "one", limit, (ONE, THREE), 60, 0.0)
    observe(these, "one", forced, (ONE,), 70, 0.0)
    observe(these, "one", ttl, (ONE,), 5, 0.0)
    these.of("one").force(forced, inf)
    assert run(Collector(these), 6.0) == {}
    assert undead(these, "one") == {(bound, ONE), (limit, ONE), (forced, ONE), (ttl, ONE)}
    assert pairs(these.of("one")) == {(limit, THREE)}


def test_a_pair_that_is_learned_again_makes_no_zombie_of_another_name_younger():
    these = caches(zombies_per_endpoint=10)
    observe(these, "one", A, (ONE,), 10, 0.0)
    collector = Collector(these)
    run(collector, 11.0)
    observe(these, "one", B, (ONE,), 10, 12.0)
    these.of("one").force(B, inf)
    observe(these, "one", B, (ONE,), 10, 13.0)
    run(collector, 14.0)
    assert undead(these, "one") == {(A, ONE)}
    assert these.zombies["one"].of(ONE).pending_at == 11.0


def test_a_pair_learned_again_between_look_and_burial_is_not_told():
    outcomes = []
    for moment in range(1, 8):
        these = caches(zombies_per_endpoint=10)
        observe(these, "one", A, (ONE,), 10, 0.0)
        collector = Collector(these)
        run(collector, 11.0)
        scan(these, 12.0)
        scan(these, 13.0)
        steps = [collector.step(14.0, budget=1) for _ in range(moment)]
        outcomes.append(any(step.removed for step in steps))
        observe(these, "one", A, (ONE,), 10, 14.0)
        assert run(collector, 14.0, budget=1) == {}
        assert pairs(these.of("one")) == {(A, ONE)}
    assert set(outcomes) == {False, True}


def test_a_live_one_that_a_limit_costs_is_told_as_such():
    these = caches(zombies_per_endpoint=1)
    observe(these, "one", A, (ONE, TWO), 10, 0.0)
    collector = Collector(these)
    these.of("one").force(A, inf)
    these.zombies["one"].add(A, ONE, 1.0)
    these.zombies["one"].add(A, TWO, 2.0)
    scan(these, 3.0, one=[ONE, TWO])
    these.of("one").collect(3.0, 10)
    assert collector.step(3.0).removed == {"one": [Gone(A, ONE, "evicted live")]}


def test_an_endpoint_that_is_dropped_in_the_middle_of_its_round_is_told_whole():
    for moment in range(1, 12):
        these = caches(zombies_per_endpoint=10)
        observe(these, "one", A, (ONE, TWO), 10, 0.0)
        observe(these, "one", B, (TWO,), 90, 0.0)
        collector = Collector(these)
        run(collector, 11.0)
        scan(these, 12.0)
        scan(these, 13.0)
        told = set()
        for step in [collector.step(14.0, budget=1) for _ in range(moment)]:
            told.update((pair.name, pair.address) for pair in step.removed.get("one", ()))
        these.drop("one")
        for _ in range(2):
            told |= run(collector, 14.0).get("one", set())
        assert told == {(A, ONE), (A, TWO), (B, TWO)}


# Bounds (invariant 9)


def test_zombies_leave_less_room_for_names_and_those_asked_longest_ago_go():
    these = caches(zombies_per_endpoint=100, addresses_per_endpoint=50)
    old = [b"\x04o%03d\x00" % number for number in range(30)]
    for number, name in enumerate(old):
        observe(these, "one", name, (b"\xc0\x00\x02%c" % number,), 10, 0.0)
    run(Collector(these), 11.0)
    assert len(these.zombies["one"]) == 30
    new = [b"\x04n%03d\x00" % number for number in range(25)]
    for number, name in enumerate(new):
        observe(these, "one", name, (b"\xc6\x33\x64%c" % number,), 60, 12.0 + number)
    assert sorted(these.of("one").walk()) == new[5:]


def flood(these, key, count, now):
    for number in range(count):
        name = from_text(f"n{number}.{key}.example")
        observe(these, key, name, (number.to_bytes(4, "big"), ONE), 60, now + number / count)


def test_a_flood_of_names_leaves_every_cache_bounded_and_the_loss_is_told():
    these = caches(names_per_endpoint=100)
    observe(these, "quiet", A, (ONE,), 60, 0.0)
    flood(these, "loud", 5000, 0.0)
    assert len(these.of("loud")) == 100
    collector, unreported = Collector(these), 0
    while not (step := collector.step(1.0)).done:
        unreported += step.unreported
    assert unreported + step.unreported > 0
    assert these.of("quiet").addresses(A) == (ONE,)


@pytest.mark.parametrize("names", [4000, pytest.param(20_000, marks=pytest.mark.deep)])
def test_a_flood_leaves_the_zombies_bounded_at_any_time(names):
    these = caches(names_per_endpoint=names, zombies_per_endpoint=100)
    for number in range(names):
        observe(these, "one", b"\x06%06d\x00" % number, (number.to_bytes(4, "big"),), 60, 0.0)
    zombies, collector, most = these.zombies["one"], Collector(these), 0
    while not (step := collector.step(61.0, 1)).done:
        most = max(most, len(zombies))
        assert step.unreported == 0
    assert 100 == len(zombies) < most <= 2 * 100 + 2 * 250
    assert zombies.evicted == names - 100


@pytest.mark.parametrize("names", [4000, pytest.param(20_000, marks=pytest.mark.deep)])
@pytest.mark.parametrize("zombies", [0, 20_000])
def test_steps_are_bounded(zombies, names):
    these = caches(names_per_endpoint=names, zombies_per_endpoint=zombies, unobserved=0.0)
    these.passes.observing = False
    for number in range(names):
        observe(these, "one", b"\x06%06d\x00" % number, (ONE,), 60, 0.0)
    collector, told = Collector(these), []
    while not (step := collector.step(61.0, 400)).done:
        told.append(len(step.removed.get("one", ())))
    assert sum(told) + len(step.removed.get("one", ())) == names
    assert max(told) <= 400 + 250


def test_what_is_forced_out_anew_amid_a_round_is_a_zombie_and_not_told_as_gone():
    """Found by the model: the zombie of before was told, while the pair waited to become the next one."""
    name, address = b"\x01a\x07example\x00", b"\xc0\x00\x02\x01"
    bounds = {"minimum_ttl": 0, "addresses_per_name": 0, "names_per_endpoint": 100}
    caches = Caches(**bounds, zombies_per_endpoint=10)
    cache, collector, told = caches.of("one"), Collector(caches), []

    def force(now):
        assert sum(caches.expire(lambda _: True, now, connections=True)) > 0

    def round_(now):
        while not (step := collector.step(now)).done:
            told.extend(step.removed.get("one", ()))
        told.extend(step.removed.get("one", ()))

    cache.learn(name, (address,), 0, 0.0)
    force(0.5)
    round_(1.0)
    assert caches.zombies["one"].holds(name, address)
    cache.learn(name, (address,), 0, 1.0)
    collector.step(1.0, 1)  # the cache is looked at, its zombies are not
    force(1.5)
    round_(2.0)
    round_(2.0)
    assert caches.zombies["one"].holds(name, address)
    assert told == []


@pytest.mark.parametrize("zombies", [0, 10_000])
def test_a_round_ends_although_leases_end_and_names_are_evicted_meanwhile(zombies):
    count = 400_000 if DEEP else 4_000
    these = caches(names_per_endpoint=count, zombies_per_endpoint=zombies)
    for number in range(count):
        observe(these, "one", from_text(f"n{number}.example"), (number.to_bytes(4, "big"),), 5, 0.0)
    scan(these, 1.0)
    collector, now = Collector(these), 6.0
    for late in range(count):
        if collector.step(now, 100).done:
            break
        now += 1.0  # a slow machine: each step takes a second
        observe(these, "one", from_text(f"late{late}.example"), (b"\xc0\x00\x02\x01",), 0, now)
    else:
        raise AssertionError("the round does not end")
    assert not any(name.startswith(b"\x02n") for name in these.of("one").walk())
