"""Which entries a lookup counts for."""

from helpers.engine.resolver_world import FIRST, WWW, Resolver

from dnsproxy.proxy.own_lookups import lookup
from dnsproxy.wire import addresses, names


def used(world):
    world.exchange.used_entries.forget_recent()
    return {entry for _, entry in world.exchange.used_entries.take()}


def test_every_matching_entry_counts_also_without_an_address():
    world = Resolver('  allow: [WWW.example.com:443, "*.example.com:80", other.test]\n  resolve: ["*"]')
    world.look_up("www.example.com")
    assert used(world) == {"www.example.com", "*.example.com", "*"}


def test_both_ends_of_an_alias_count():
    world = Resolver("  allow: [www.example.com:443, edge.test:80, other.test]")
    world.zone = {"www.example.com": "CNAME edge.test.", "edge.test": f"A {FIRST}"}
    for name in "www.example.com", "edge.test":
        world.look_up(name)
        assert used(world) == {"www.example.com", "edge.test"}


def test_our_own_queries_neither_count_nor_hide_those_of_a_client():
    world = Resolver(WWW)
    world.zone = {"www.example.com": f"A {FIRST}"}
    world.look_up("www.example.com")
    used(world)
    wire, source = lookup.query(1, names.from_text("www.example.com"), 1), addresses.from_text("192.0.2.10")
    world.exchange.query(wire, source, world.client, None, world.now, stream=False)
    assert used(world) == set()
    assert world.exchange.ready([(wire, source, "peer")], world.now)[0] == []
