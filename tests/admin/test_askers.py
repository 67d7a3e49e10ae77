"""The dashboard's search for those who have asked for a name or an address."""

import pytest
from helpers.commands.admin_world import CI, World, rows
from helpers.router.home import document, native

from dnsproxy.admin import askers
from dnsproxy.wire import addresses, names

ADDRESS, OTHER_ADDRESS = "93.184.216.34", "93.184.216.35"
PEER = "10.1.0.5", 40_000


@pytest.fixture
def world():
    return World(document("Endpoint", "ci", addresses=["10.1.0.5"]) + native("ci", "*.a.test", "exact.test"))


def traces(world, text):
    return [(row["subject"], row["trace"]) for row in rows(askers.askers(world.state, text))]


def connect(world, *known_names, server_name=None):
    target, wire_names = (addresses.from_text(ADDRESS), 6, 443), map(names.from_text, known_names)
    world.exchange.seen.connection(CI, target, wire_names, world.now, audited=False, server_name=server_name)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (" WWW.a ", ["www.a.test."]),
        ("a.test", ["api.a.test.", "www.a.test."]),
        ("www.test", []),
        (ADDRESS, ["www.a.test."]),
        ("93.184", []),
    ],
)
def test_a_part_of_a_name_or_a_whole_address_finds_the_latest_lookups_first(world, text, expected):
    world.learn(CI, "www.a.test", ADDRESS)
    world.now += 1
    world.learn(CI, "api.a.test", OTHER_ADDRESS)
    assert traces(world, text) == [(name, "lookup") for name in expected]


def test_a_name_is_found_after_its_lease_and_after_a_denial(world):
    world.learn(CI, "www.a.test", ADDRESS, ttl=60)
    world.now += 100
    world.collect()
    world.ask("www.denied.test")
    assert sorted(traces(world, "www")) == [("www.a.test.", "kept"), ("www.denied.test.", "denied")]


@pytest.mark.parametrize(
    ("known_names", "server_name", "subject"),
    [(["www.a.test"], None, "www.a.test."), ([], b"\x03sni\x04test\x00", "sni.test."), ([], None, ADDRESS)],
)
def test_a_refused_connection_is_listed_under_its_name_if_it_has_one(
    world, known_names, server_name, subject
):
    connect(world, *known_names, server_name=server_name)
    assert traces(world, ADDRESS) == [(subject, "denied")]


@pytest.mark.parametrize(
    ("name", "seconds_later", "trace"),
    [
        ("www.a.test", -5, "denied"),
        ("www.a.test", 0.5, "denied"),
        ("www.a.test", 5, "lookup"),
        ("exact.test", 5, "denied"),
    ],
)
def test_only_a_later_lookup_of_the_client_hides_a_refusal(world, name, seconds_later, trace):
    connect(world, name)
    world.now += seconds_later
    world.learn(CI, name, ADDRESS)
    assert traces(world, name) == [(f"{name}.", trace)]


def test_the_latest_of_a_refused_query_and_a_refused_connection_counts(world):
    world.ask("denied.test")
    world.now += 0.5
    connect(world, "denied.test")
    [row] = rows(askers.askers(world.state, "denied"))
    assert row["time"] == world.state.time(world.now)


def test_a_lookup_in_advance_is_not_taken_for_one_of_the_client(world):
    world.learn(CI, "exact.test", ADDRESS)
    assert traces(world, "exact") == [("exact.test.", "listed")]
    world.ask("exact.test", peer=PEER)
    assert traces(world, "exact") == [("exact.test.", "lookup")]


def test_the_device_within_a_network_is_named():
    world = World(document("Endpoint", "lan", addresses=["10.1.0.0/24"]))
    world.ask("www.a.test", peer=PEER)
    [row] = rows(askers.askers(world.state, "www"))
    assert (row["endpoint-id"], row["client"], row["trace"]) == ("default/lan", "10.1.0.5", "device")
