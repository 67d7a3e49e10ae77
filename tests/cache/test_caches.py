"""The caches of all endpoints together: made on first use, dropped, forced, counted."""

from __future__ import annotations

from dnsproxy.cache.caches import Caches
from dnsproxy.wire.names import from_text

A, B = map(from_text, ("a.example", "b.example"))
ONE, TWO = b"\xc0\x00\x02\x01", b"\xc0\x00\x02\x02"


def caches(**settings):
    defaults = {"minimum_ttl": 0, "addresses_per_name": 1000, "names_per_endpoint": 1000}
    return Caches(**{**defaults, "zombies_per_endpoint": 10, **settings})


def test_an_endpoint_gets_its_cache_and_its_zombies_on_first_use_and_loses_both_together():
    these = caches(names_per_endpoint=100)
    cache = these.of("one")
    assert these.of("one") is cache
    assert (list(these.endpoints), list(these.zombies)) == (["one"], ["one"])
    these.drop("one")
    these.drop("one")
    assert (these.endpoints, these.zombies) == ({}, {})


def test_force_spares_what_came_after_it():
    these = caches()
    these.of("one").learn(A, (ONE,), 10, 5.0)
    assert sum(these.expire(lambda name: True, 5.0)) == 0
    assert sum(these.expire(lambda name: True, 5.1)) == 1


def test_force_takes_the_matching_names_of_the_given_endpoints():
    these = caches()
    for key in ("one", "two"):
        these.of(key).learn(A, (ONE, TWO), 60, 0.0)
        these.of(key).learn(B, (ONE,), 60, 0.0)
    assert sum(these.expire({A}.__contains__, 1.0, ["one", "gone"])) == 2
    assert [sorted(these.of(key).walk()) for key in ("one", "two")] == [[B], [A, B]]


def test_the_global_cache_has_each_name_once_with_the_longest_lease_of_each_address():
    these = caches()
    these.of("one").learn(A, (ONE, TWO), 60, 0.0)
    these.of("two").learn(A, (ONE,), 90, 0.0)
    these.of("two").learn(B, (ONE,), 30, 0.0)
    found = [record for records in these.everywhere(lambda name: True) for record in records]
    leased = {(name, address): lookup.ttl for name, lookup, addresses in found for address in addresses}
    assert leased == {(A, ONE): 90, (A, TWO): 60, (B, ONE): 30}
    assert len(found) == 3
    list(these.count_global(0.0))
    assert (these.global_names, these.global_pairs) == (2, 3)


def test_a_cache_that_has_much_to_report_presses():
    these = caches(names_per_endpoint=10)
    these.of("quiet").learn(A, (ONE,), 60, 0.0)
    loud = these.of("loud")
    for number in range(15):
        loud.learn(from_text(f"n{number}.example"), (ONE,), 60, 0.0)
    assert not these.pressing
    loud.learn(A, (ONE,), 60, 1.0)
    assert these.pressing
    loud.collect(1.0, 1000)
    assert not these.pressing


def test_the_count_of_evicted_zombies_keeps_those_of_dropped_endpoints():
    these = caches(zombies_per_endpoint=1)
    for key in ("one", "two"):
        cache, zombies = these.of(key), these.zombies[key]
        serial = these.passes.begin()
        zombies.add(A, ONE, 0.0)
        zombies.add(A, TWO, 0.0)
        if key == "two":
            list(zombies.mark(serial, 1.0, {ONE, TWO}))
        list(zombies.collect(2.0, cache))
    assert these.evicted() == (1, 1)
    these.drop("two")
    assert these.evicted() == (1, 1)


def test_a_client_keeps_twenty_thousand_names_with_two_addresses_each():
    cache = caches(names_per_endpoint=100_000).of("default/ci")
    for number in range(20_000):
        pair = (number.to_bytes(4), (number | 1 << 31).to_bytes(4))
        cache.learn(b"%d" % number, pair, 100, 0.0)
    assert cache.pairs == 40_000
