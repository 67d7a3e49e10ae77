"""Sets: wanted, applied, and the difference to the kernel."""

from __future__ import annotations

import pytest
from helpers.commands.admin_world import CI, WEB, World, plain, rows
from helpers.engine.keys import key_of

from dnsproxy.admin.sets import EXAMPLES, Difference, sets, sets_with_owner, verified
from dnsproxy.namemanager.elements import endpoint_set
from dnsproxy.wire import addresses

TABLE = ("inet", "dnsproxy")


@pytest.fixture
def world() -> World:
    return World()


def set_rows(world, endpoint=None) -> dict[str, dict]:
    return {row["set"]: row for row in rows(sets(world.state, endpoint))}


def test_sets_with_what_is_wanted_and_what_is_applied(world):
    spec = endpoint_set(TABLE, CI, 4, ports=True)
    world.learn(CI, "www.example.com", "93.184.216.34")
    stale = key_of(addresses.from_text("198.41.0.4"), 6, 443)
    world.plan.kernel.applied[spec] = {stale: "gone.example.com."}
    world.manager.writer.failing[spec] = "set full"
    row = set_rows(world)[str(spec)]
    assert row == {
        "set": "inet dnsproxy ep.default.ci.port4",
        "endpoint-id": CI,
        "ours": True,
        "enforced": True,
        "wanted": 2,
        "applied": 1,
        "missing": 2,
        "extra": 1,
        "failing": "set full",
    }


def test_what_is_kept_for_connections_is_wanted_as_well(world):
    world.learn(CI, "www.example.com", "93.184.216.34", ttl=60)
    world.now += 100
    world.collect()
    assert len(world.caches.endpoints[CI]) == 0
    row = set_rows(world)[str(endpoint_set(TABLE, CI, 4, ports=True))]
    assert (row["wanted"], row["missing"]) == (2, 2)


def test_sets_of_one_endpoint_and_those_that_are_nobodys(world):
    assert {row["endpoint-id"] for row in set_rows(world, WEB).values()} == {WEB}
    assert len(set_rows(world, WEB)) == 4
    assert set_rows(world)["inet dnsproxy git4"]["endpoint-id"] == ""


def compared(world, spec, *contents) -> dict:
    """Return the row of a set that was read one or two times."""
    applied = world.plan.kernel.applied.get(spec, {})
    difference = Difference(applied, contents[0])
    for content in contents:
        for _ in difference.narrow(applied, content):
            pass
    return plain(verified(world.state, spec, CI, contents[-1], difference, None))


def test_what_the_kernel_lacks_and_what_it_has_too_much(world):
    spec = endpoint_set(TABLE, CI, 4, ports=False)
    gone, kept, alien = (addresses.from_text(f"93.184.216.{last}") for last in (1, 2, 3))
    world.plan.kernel.applied[spec] = {gone: "a.example.com.", kept: "b.example.com."}
    content = {kept: "b.example.com.", alien: ""}
    row = compared(world, spec, content, content)
    assert (row["kernel"], row["applied"], row["missing"], row["extra"]) == (2, 2, 1, 1)
    assert row["examples"] == [
        {"element": "93.184.216.1", "problem": "missing", "name": "a.example.com."},
        {"element": "93.184.216.3", "problem": "extra", "name": ""},
    ]


def test_what_is_written_during_the_reading_is_no_difference(world):
    spec = endpoint_set(TABLE, CI, 4, ports=False)
    added, deleted = (addresses.from_text(f"93.184.216.{last}") for last in (1, 2))
    world.plan.kernel.applied[spec] = {added: "a.example.com."}  # counts by now, and `deleted` no more
    early, late = {deleted: "b.example.com."}, {added: "a.example.com."}
    assert [compared(world, spec, early)[key] for key in ("missing", "extra")] == [1, 1]
    assert [compared(world, spec, early, late)[key] for key in ("missing", "extra")] == [0, 0]


def test_no_more_than_some_examples(world):
    spec = endpoint_set(TABLE, CI, 4, ports=False)
    lost = {addresses.from_text(f"93.184.216.{last}"): "a." for last in range(EXAMPLES - 1)}
    world.plan.kernel.applied[spec] = lost
    content = {addresses.from_text(f"93.184.217.{last}"): "b." for last in range(5)}
    row = compared(world, spec, content, content)
    assert [each["problem"] for each in row["examples"]] == ["missing"] * (EXAMPLES - 1) + ["extra"]


def test_an_element_that_is_learned_while_the_sets_are_listed_is_not_extra(world):
    spec = endpoint_set(TABLE, CI, 4, ports=True)
    world.learn(CI, "www.example.com", "93.184.216.34")
    steps = sets(world.state, CI)
    for _ in sets_with_owner(world.state, CI):  # the elements that are applied before the walk
        next(steps)
    world.plan.kernel.applied[spec] = {key_of(addresses.from_text("198.41.0.4"), 6, 443): "new.example.com."}
    assert {row["extra"] for row in rows(steps)} == {0}
