"""The rows of refused names and connections."""

from __future__ import annotations

from itertools import cycle
from unittest import mock

import pytest
from helpers.commands.admin_world import CI, POLICY, WEB, World, rows
from helpers.router.home import document, native

from dnsproxy.admin.clients import addresses_with_mac
from dnsproxy.admin.seen import LATEST, latest_refusals, seen
from dnsproxy.linux.interfaces import Neighbour
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text


def test_refused_names_come_with_their_times_and_reason_then_connections_with_their_names():
    world = World()
    world.ask("evil.example.org")
    world.now += 10
    world.ask("evil.example.org")
    world.ask("www.example.com")
    target = from_text("93.184.216.34"), 6, 22
    world.exchange.seen.connection(CI, target, [names.from_text("www.example.com")], world.now, audited=True)
    times = {"first-time": "2001-09-09T02:03:20.000000Z", "last-time": "2001-09-09T02:03:30.000000Z"}
    found = rows(seen(world.state, CI))
    assert found == [
        {
            "type": "name", "endpoint-id": CI, "name": "evil.example.org.", "verdict": "denied", "count": 2,
            "reason": "no rule allows this name", "rule": None, **times,
        },
        {
            "type": "connection", "endpoint-id": CI, "address": "93.184.216.34",
            "protocol": "tcp", "port": 22, "names": ["www.example.com."], "verdict": "audited", "count": 1,
            "first-time": times["last-time"], "last-time": times["last-time"],
        },
    ]  # fmt: skip
    assert rows(seen(world.state)) == found
    world.ask("second.example.org")
    assert [row["count"] for row in rows(seen(world.state, most=1))] == [1, 1]


def test_refusals_that_a_new_rule_allows_can_be_told_apart():
    world = World()
    for name, port in ("new.example.net", 443), ("bad.example.net", 22):
        world.ask(name)
        target = from_text("93.184.216.34"), 6, port
        world.exchange.seen.connection(
            CI, target, [names.from_text("new.example.net")], world.now, audited=True
        )

    def listed(**choice):
        return [row.get("name") or row["port"] for row in rows(seen(world.state, **choice))]

    assert listed(allowed=True) == []
    world.swap(POLICY.replace("*.example.com", "new.example.net"))
    assert listed(allowed=True, most=1) == ["new.example.net.", 443]
    assert listed(allowed=False) == ["bad.example.net.", 22]


def test_a_short_listing_does_not_judge_all_names_of_a_long_record():
    world = World()
    for name in "evil.example.org", *(f"n{number}.test" for number in range(200)), "evil.example.org.lan":
        world.ask(name)
    list(world.exchange.prune(world.now))
    (row,) = rows(seen(world.state, CI, most=1, allowed=False))
    assert row["wanted-name"] == "evil.example.org."
    assert world.policy.memo.count < 20


async def test_all_refusals_are_searched_and_counted_but_only_the_latest_are_listed():
    world = World()
    world.exchange.seen.connection(WEB, (from_text("192.0.2.7"), 6, 8883), [], world.now, audited=False)
    for name in "first.test", "settled.test", *(f"n{number}.test" for number in range(LATEST + 5)):
        world.now += 1
        world.ask(name)
    world.swap(POLICY.replace("*.example.com", "settled.test"))

    async def further(text):
        """Return the rows beside the latest ones, and the number of the unlisted matches."""
        found = await latest_refusals(world.state, text)
        listed = {getattr(row, "name", None) or row.port for row in found.latest}
        latest = {f"n{number + 5}.test." for number in range(LATEST)}
        assert latest <= listed
        return listed - latest, found.unlisted

    assert await further("") == (set(), 7)
    assert await further("First") == ({"first.test."}, 0)
    assert await further("settled") == (set(), 0)
    assert await further("10.1.0.5") == (set(), 6)
    for text in "192.0.2.7:8883", "shop/web":
        assert await further(text) == ({8883}, 0)


async def test_a_search_finds_a_machine_by_its_present_address_in_one_walk_of_the_neighbours(monkeypatch):
    macs = [bytes((2, 0, 0, 0, 0, number)) for number in range(5)]
    machines = (document("Endpoint", f"m{mac[5]}", macs=[mac.hex(":")]) for mac in macs)
    policies = (native(f"m{number}", "allowed.test") for number in range(5))
    world = World("".join([POLICY, *machines, *policies]))
    keys = [f"default/m{number}" for number in range(5)] + [WEB] * LATEST
    for port, key in enumerate(keys, 8000):
        world.now += 1
        world.exchange.seen.connection(key, (from_text("192.0.2.7"), 6, port), [], world.now, audited=False)
    neighbours = mock.Mock(wraps={bytes((10, 77, 0, mac[5])): mac for mac in macs})
    monkeypatch.setattr(world.state.endpoints(), "_neighbours", neighbours)
    found = await latest_refusals(world.state, "10.77.0.3")
    assert [row.port for row in found.latest[LATEST:]] == [8003]
    assert neighbours.items.call_count == 1


async def test_the_latest_refusals_of_all_endpoints_are_ordered_by_their_last_try():
    world = World()
    for name in "again.test", "once.test":
        world.now += 1
        world.ask(name)
    for key, port in (WEB, 8883), (CI, 22):
        world.now += 1
        world.exchange.seen.connection(key, (from_text("192.0.2.7"), 6, port), [], world.now, audited=False)
    world.now += 1
    world.ask("again.test")
    found = await latest_refusals(world.state, "")
    listed = [getattr(row, "name", None) or row.port for row in found.latest]
    assert listed == ["again.test.", 22, 8883, "once.test."]


async def test_refusals_keep_their_order_although_the_two_clocks_are_never_read_at_once():
    world = World()
    asked = [f"n{number}.test." for number in range(20)]
    for name in asked:
        world.now += 0.001
        world.ask(name)
    delays = cycle([0, 0.004, 0.0007, 0.02])
    world.state.wall = lambda: world.wall() - next(delays)
    found = await latest_refusals(world.state, "")
    assert [row.name for row in found.latest] == asked[::-1]


def test_a_long_pause_between_the_two_clocks_is_not_taken_for_a_clock_that_was_set():
    world = World()
    ahead = world.state.ahead()

    def wall_and_pause():
        wall = world.wall()
        world.now += 5
        return wall

    world.state.wall = wall_and_pause
    assert world.state.ahead() == ahead


@pytest.mark.parametrize(("step", "shown"), [(3600, "T03:03:20."), (-1, "T02:03:19.")])
def test_the_times_follow_a_clock_that_was_set(step, shown):
    world = World()
    world.ask("evil.example.org")
    assert "T02:03:20." in rows(seen(world.state, CI))[0]["last-time"]
    world.state.wall = lambda: world.wall() + step
    assert shown in rows(seen(world.state, CI))[0]["last-time"]


@pytest.mark.parametrize("listed", [["10.1.0.0/24"], ["10.1.0.5"]], ids=["network", "own endpoint"])
async def test_an_old_refusal_is_found_by_the_mac_address_of_its_machine(listed):
    endpoints = document("Endpoint", "lan", addresses=listed) + document(
        "Endpoint", "pc", addresses=["10.2.0.5"]
    )
    world = World(endpoints + native("lan", "allowed.test") + native("pc", "allowed.test"))
    neighbour = Neighbour(bytes.fromhex("0200000000ab"), 1.0, inside=True)
    world.state.neighbours = lambda: {from_text("10.1.0.5"): neighbour}
    world.ask("mine.test", peer=("10.1.0.5", 40_000))
    world.ask("theirs.test", "10.1.0.6", peer=("10.1.0.6", 40_000))
    for number in range(LATEST):
        world.now += 1
        world.ask(f"n{number}.test", "10.2.0.5")
    text = "02:00:00:00:00:AB"
    found = await latest_refusals(world.state, text, await addresses_with_mac(world.state, text))
    assert [row.name for row in found.latest[LATEST:]] == ["mine.test."]
