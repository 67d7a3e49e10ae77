"""What was learned: the rows, the filter, and small steps."""

from __future__ import annotations

import pytest
from helpers.commands.admin_world import CI, HOST, WEB, World, rows

from dnsproxy.admin.lookups import Filter, lookups, zombies
from dnsproxy.admin.parameters import OfLookups
from dnsproxy.admin.state import BUDGET, SHORT, TEXT_COST
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.wire import addresses, names


@pytest.fixture
def world() -> World:
    return World()


def listed(world, **choice) -> list[tuple[str, str, str]]:
    chosen = Filter(choice.pop("pattern", None), choice.pop("cidr", None))
    found = rows(lookups(world.state, chosen, **choice))
    return [(row["endpoint-id"], row["source"], row["fqdn"]) for row in found]


def test_a_lookup_has_the_columns_of_cilium(world):
    world.learn(CI, "www.example.com", "93.184.216.34", "2606:2800::1", ttl=300)
    (row,) = rows(lookups(world.state, Filter()))
    assert {**row, "ips": sorted(row["ips"])} == {
        "clients": [],
        "stage": "leased",
        "stage-ends-at": row["expiration-time"],
        "endpoint-id": CI,
        "source": "lookup",
        "fqdn": "www.example.com.",
        "ttl": 300,
        "lookup-time": "2001-09-09T02:03:20.000000Z",
        "expiration-time": "2001-09-09T02:08:20.000000Z",
        "ips": ["2606:2800::1", "93.184.216.34"],
        "connection": None,
    }


def test_addresses_that_came_with_different_answers_stand_in_rows_of_their_own(world):
    world.learn(CI, "www.example.com", "93.184.216.34")
    world.now += 10
    world.learn(CI, "www.example.com", "93.184.216.35")
    found = rows(lookups(world.state, Filter()))
    assert sorted(row["ips"] for row in found) == [["93.184.216.34"], ["93.184.216.35"]]


def test_leases_come_first_then_connections_then_the_next_endpoint(world):
    world.learn(CI, "old.example.com", "93.184.216.34", ttl=60)
    world.now += 100
    world.collect()
    world.learn(CI, "new.example.com", "93.184.216.35")
    world.learn(WEB, "a.example.org", "93.184.216.36")
    assert [each for each in listed(world) if each[0] != HOST] == [
        (CI, "lookup", "new.example.com."),
        (CI, "connection", "old.example.com."),
        (WEB, "lookup", "a.example.org."),
    ]
    assert listed(world, source="connection") == [(CI, "connection", "old.example.com.")]
    assert listed(world, source="lookup", keys=[WEB]) == [(WEB, "lookup", "a.example.org.")]
    assert listed(world, source="global") == [
        ("", "global", "new.example.com."),
        ("", "global", "a.example.org."),
        ("", "global", "old.example.com."),
    ]


def test_a_connection_says_when_it_was_seen_and_when_it_will_be_looked_at(world):
    world.learn(CI, "old.example.com", "93.184.216.34", ttl=60)
    world.now += 100
    world.collect()
    world.caches.passes.complete(world.caches.passes.begin(), world.now, world.now + 30)
    (row,) = rows(lookups(world.state, Filter(), source="connection"))
    assert row["ttl"] == 0
    assert row["ips"] == ["93.184.216.34"]
    assert row["lookup-time"] == "2001-09-09T02:05:00.000000Z"
    assert row["expiration-time"] == "2001-09-09T02:05:30.000000Z"


def test_what_is_chosen_by_pattern_and_range(world):
    world.learn(CI, "www.example.com", "93.184.216.34", "2606:2800::1")
    world.learn(CI, "api.example.com", "198.41.0.4")
    cidr = OfLookups.model_validate({"cidr": "93.184.216.0/24"}).cidr
    assert listed(world, cidr=cidr) == [(CI, "lookup", "www.example.com.")]
    assert listed(world, cidr=cidr, pattern=match_pattern("api.*.com")) == []
    assert listed(world, pattern=match_pattern("API.Example.com")) == [(CI, "lookup", "api.example.com.")]
    (row,) = rows(lookups(world.state, Filter(cidr=cidr)))
    assert len(row["ips"]) == 2, "a lookup is shown with all its addresses if one of them is in the range"


def test_a_star_chooses_also_names_that_no_selector_can(world):
    odd = names.from_labels([b"a b", b"example", b"com"])
    assert Filter(match_pattern("*")).name(odd)
    assert not Filter(match_pattern("*.example.com")).name(odd)


def test_a_range_of_one_family_has_no_address_of_the_other():
    chosen = Filter(cidr=OfLookups.model_validate({"cidr": "93.184.216.0/24"}).cidr)
    assert chosen.address(addresses.from_text("93.184.216.34"))
    assert not chosen.address(addresses.from_text("93.184.216.34") + bytes(12))


def test_a_listing_survives_what_comes_and_goes_meanwhile(world):
    for number in range(500):
        world.learn(CI, f"n{number}.example.com", "93.184.216.34", ttl=60)
    for number in range(500):
        world.learn(CI, f"stays{number}.example.com", "93.184.216.34")
    steps = lookups(world.state, Filter())
    first = next(steps)
    world.now += 100
    world.collect()
    world.learn(CI, "late.example.com", "93.184.216.35")
    seen = {row.fqdn for step in (first, *steps) for row in step if row.source == "lookup"}
    assert {f"stays{number}.example.com." for number in range(500)} <= seen


@pytest.mark.parametrize("addresses_", [1, 50])
def test_no_step_of_a_listing_has_more_rows_than_its_budget(world, addresses_):
    found = [f"93.184.{number}.1" for number in range(addresses_)]
    for number in range(300):
        world.learn(CI, f"n{number}.example.com", *found)
    steps = list(lookups(world.state, Filter()))
    shown = [sum(1 + len(row.ips) for row in step) for step in steps]
    assert max(shown) <= BUDGET / TEXT_COST + 1 + addresses_
    assert sum(map(len, steps)) == 300


def test_a_filter_that_nothing_passes_still_works_in_steps(world):
    for number in range(5 * BUDGET):
        world.learn(CI, f"n{number}.example.com", "93.184.216.34")
    steps = list(lookups(world.state, Filter(match_pattern("other.example.com"))))
    assert steps == [[]] * 6, "five steps that do nothing but look, and the end"


def test_a_zombie_with_the_passes_that_decide_about_it(world):
    world.learn(CI, "old.example.com", "93.184.216.34", ttl=60)
    world.now += 100
    world.collect()
    (row,) = rows(zombies(world.state, [CI], Filter()))
    assert row == {
        "endpoint-id": CI,
        "ip": "93.184.216.34",
        "names": ["old.example.com."],
        "names-total": 1,
        "state": "new",
        "alive-at": "2001-09-09T02:05:00.000000Z",
        "delete-pending-at": "2001-09-09T02:05:00.000000Z",
        "expiration-time": None,
        "since-pass": 0,
        "seen-pass": 0,
    }
    assert rows(zombies(world.state, [WEB], Filter())) == []


def test_where_connections_cannot_be_seen_a_zombie_says_when_it_ends(world):
    world.learn(CI, "old.example.com", "93.184.216.34", ttl=60)
    world.now += 100
    world.collect()
    world.caches.passes.observing = False
    (row,) = rows(zombies(world.state, [CI], Filter()))
    assert (row["state"], row["expiration-time"]) == ("unobserved", "2001-09-09T03:05:00.000000Z")
    (row,) = rows(lookups(world.state, Filter(), keys=[CI]))
    assert (row["connection"], row["expiration-time"]) == ("unobserved", "2001-09-09T03:05:00.000000Z")


def test_a_zombie_of_many_names_shows_the_first_and_their_number(world):
    for number in range(SHORT + 20):
        world.learn(CI, f"n{number}.example.com", "93.184.216.34", ttl=60)
    world.now += 100
    world.collect()
    (row,) = rows(zombies(world.state, [CI, WEB], Filter()))
    assert (len(row["names"]), row["names-total"]) == (SHORT, SHORT + 20)
