"""A client that has cached a DNAME, and asks only for the names that it makes."""

import pytest
from helpers.engine.exchange_world import STRICT
from helpers.engine.resolver_world import FIRST, HOUR, SECOND, Resolver

WILDCARD = "  allow: ['*.old.example.com:443']"
DENIED = "NXDOMAIN", []


def renamed(spec=WILDCARD):
    resolver = Resolver(spec)
    resolver.dnames = {"old.example.com": "mid.test", "mid.test": "new.test"}
    resolver.zone = {"a.new.test": f"A {FIRST}"}
    resolver.zone |= dict.fromkeys(("b.new.test", "deep.b.new.test", "new.test"), f"A {SECOND}")
    return resolver


@pytest.mark.parametrize("first", ["a", "missing"])
@pytest.mark.parametrize("target", ["b.mid.test", "b.new.test"])
def test_the_target_of_a_second_name_counts_for_that_name(first, target):
    resolver = renamed()
    for _ in range(3):
        assert resolver.look_up(target) == DENIED
    resolver.look_up(f"{first}.old.example.com")
    assert resolver.look_up(target) == ("NOERROR", [SECOND])
    assert resolver.ports(SECOND) == {443}
    assert resolver.accepts("b.old.example.com", SECOND)
    assert not resolver.accepts(target, SECOND)


def test_other_names_other_endpoints_and_later_queries_gain_nothing():
    resolver = renamed()
    resolver.look_up("a.old.example.com")
    assert resolver.look_up("deep.b.new.test") == resolver.look_up("new.test") == DENIED
    assert resolver.look_up("b.new.test", source=STRICT) == DENIED
    resolver.now += HOUR + 1
    assert resolver.look_up("b.new.test") == DENIED


@pytest.mark.parametrize(
    "spec",
    [
        "  allow: [a.old.example.com:443]",
        "  allow: [{pattern: '*.old.example.com', cnames: false}]",
        *(f"{WILDCARD}\n  deny: [b.{zone}]" for zone in ("old.example.com", "mid.test", "new.test")),
    ],
)
def test_the_target_stays_denied(spec):
    resolver = renamed(spec)
    assert resolver.look_up("a.old.example.com") == ("NOERROR", [FIRST])
    assert resolver.look_up("b.new.test") == DENIED


def test_a_target_with_an_entry_of_its_own_gets_the_ports_of_both():
    resolver = renamed("  allow: ['*.old.example.com:443', b.new.test:22]")
    for name in ("b.new.test", "b.new.test", "a.old.example.com", "b.new.test"):
        resolver.look_up(name)
    assert resolver.ports(SECOND) == {22, 443}


def test_a_loop_of_dnames_ends():
    resolver = renamed()
    resolver.dnames = {"old.example.com": "mid.test", "mid.test": "new.test", "new.test": "mid.test"}
    resolver.look_up("a.old.example.com")
    assert resolver.look_up("deep.b.new.test") == DENIED


@pytest.mark.parametrize("target", ["b.mid.test", "b.new.test"])
def test_audit_mode_records_the_name_that_the_program_wanted(target):
    resolver = renamed("  mode: audit\n  allow: []")
    resolver.look_up("a.old.example.com")
    assert resolver.look_up(target) == ("NOERROR", [SECOND])
    assert sorted(resolver.refused()) == ["a.old.example.com.", "b.old.example.com."]
