"""The caches of all endpoints together: made on first use, dropped, forced, counted."""

from __future__ import annotations

import weakref

import pytest

from dnsproxy.cache.caches import COUNT_RATE, Caches
from dnsproxy.cache.leases import Lookup, Record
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
    assert (these.endpoints, these.zombies, these.servers) == ({}, {}, {})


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


def listed(these, matches=lambda name: True):
    return [record for records in these.everywhere(matches) for record in records]


@pytest.mark.parametrize(("next_pass", "until"), [(None, 5.0), (70.0, 70.0)])
def test_the_global_cache_lists_a_zombie_without_a_ttl_unless_another_endpoint_has_a_lease(next_pass, until):
    these = caches()
    these.passes.next_at = next_pass
    these.of("one").learn(A, (ONE,), 90, 0.0)
    these.of("two").learn(A, (ONE,), 60, 0.0)
    for name, address in ((A, ONE), (A, TWO), (B, ONE)):
        these.zombies["two"].add(name, address, 5.0)
    assert listed(these, B.__eq__) == [Record(B, Lookup(until, 5.0, 0), (ONE,))]
    assert set(listed(these, A.__eq__)) == {
        Record(A, Lookup(90.0, 0.0, 90), (ONE,)),
        Record(A, Lookup(until, 5.0, 0), (TWO,)),
    }


def test_the_global_count_unites_the_addresses_of_all_endpoints_in_steps():
    these = caches(chunk=2)
    for number in range(4):
        these.of(f"endpoint{number}").learn(A, (ONE, bytes((10, 0, 0, number))), 60, 0.0)
    assert len(list(these.count_global(0.0))) == 2
    assert (these.global_names, these.global_pairs) == (1, 5)


def test_a_large_global_cache_is_counted_less_often():
    these = caches(addresses_per_name=COUNT_RATE)
    these.of("one").learn(A, tuple(number.to_bytes(4) for number in range(COUNT_RATE)), 60, 0.0)
    list(these.count_global(10.0))
    these.of("one").learn(B, (ONE,), 60, 10.0)
    for now, names in ((10.5, 1), (11.0, 2)):
        list(these.count_global(now))
        assert these.global_names == names


def test_force_pauses_even_if_no_name_matches():
    these = caches(chunk=1)
    for name in (A, B):
        these.of("one").learn(name, (ONE,), 60, 0.0)
    assert list(these.expire(lambda name: False, 1.0)) == [0, 0]


def test_before_a_stop_the_pairs_that_left_and_did_not_return_become_zombies():
    these = caches(renew=True)
    cache = these.of("one")
    cache.learn(A, (ONE, TWO), 60, 0.0)
    cache.force(A, 1.0)
    cache.learn(A, (TWO,), 60, 2.0)
    assert these.has("one", A, ONE)
    these.keep_departures(3.0)
    zombies = these.zombies["one"]
    assert (list(zombies.addresses(A)), zombies.renewals.ends) == ([ONE], {ONE: {A}})


def test_an_endpoint_has_the_pairs_of_its_zombies_and_renews_them_only_if_asked_to():
    these = caches()
    these.of("one")
    these.zombies["one"].add(A, ONE, 0.0)
    assert (these.has("one", A, ONE), these.zombies["one"].renewals) == (True, None)


def test_a_dropped_endpoint_does_not_keep_its_policy_in_memory():
    these = caches()
    these.of("one")
    these.zombies["one"].spells_out = spells_out = lambda name: True
    reference = weakref.ref(spells_out)
    del spells_out
    these.drop("one")
    assert reference() is None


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
