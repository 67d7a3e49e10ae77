"""The whole state, and whether the proxy is ready."""

from __future__ import annotations

from dataclasses import replace

import pytest
from helpers.commands.admin_world import CI, World, plain, rows
from helpers.commands.answers import problems
from helpers.router.home import document

from dnsproxy.admin.sets import sets
from dnsproxy.admin.status import MEANINGS, PartRow, ready, status
from dnsproxy.daemon.service_status import service_status
from dnsproxy.namemanager.elements import endpoint_set
from dnsproxy.proxy.upstream.servers import FAILURES


@pytest.fixture
def world() -> World:
    return World()


def test_the_status_says_it_all(world):
    world.learn(CI, "www.example.com", "93.184.216.34", "93.184.216.35")
    world.ask("www.example.com")
    row = plain(status(world.state))
    assert (row["names"], row["ips"], row["zombies"], row["endpoints"]) == (1, 2, 0, 3)
    assert row["state"] == "starting"
    assert row["queries"]["queries"] == 1
    assert row["upstreams"] == [
        {
            "server": "192.0.2.53:53",
            "failures": 0,
            "usable": True,
            "problem": "",
            "clock-suspected": False,
            "round-trip-seconds": None,
            "health": "not asked yet",
        }
    ]
    assert row["conntrack"]["started-at"] is None
    assert row["started-at"] == "2001-09-09T02:03:20.000000Z"


def test_every_part_that_is_not_ready_is_named(world):
    world.parts.served = ()
    world.server.failures = FAILURES
    found = {each.part: each.reason for each in ready(world.state).failing}
    assert found == {
        "listeners": "not listening on any address yet",
        "sets": "the sets have not been verified yet",
        "upstream": "no upstream server answers: 192.0.2.53:53",
    }
    world.manager.problem = "no rights"
    assert PartRow("sets", "no rights") in ready(world.state).failing


def test_ready_is_ready_also_while_one_set_fails(world):
    world.manager.ready.set()
    world.manager.writer.failing[endpoint_set(("inet", "dnsproxy"), CI, 4, ports=True)] = "set full"
    assert ready(world.state).failing == []


def test_a_halted_dyndns_record_is_a_note_and_no_reason_to_take_dns_away(world):
    world.manager.ready.set()
    found = ready(world.state)
    assert found.failing == []
    assert "DynDNS: Domain default/www: halted" in found.notes


def test_sets_that_are_only_shown_say_so_everywhere_and_are_ready(world):
    world.sets.enforces = False
    world.manager.ready.set()
    assert status(world.state).state == "shown, not enforced"
    assert status(world.state).sets["state"] == "shown, not enforced"
    assert {row["enforced"] for row in rows(sets(world.state))} == {False}
    assert "sets" not in {each.part for each in ready(world.state).failing}
    assert ready(world.state).notes[0] == "sets are shown, not enforced: nothing in the kernel follows them"
    world.sets.enforces = True
    assert "sets are shown" not in str(ready(world.state).notes)


def test_a_firewall_that_lets_an_endpoint_pass_is_auditing_and_ready(world):
    world.manager.ready.set()
    world.manager.governor.firewall = object()
    assert status(world.state).state == "enforcing"
    world.plan.policy.enforcement = "audit"
    assert status(world.state).state == "auditing"
    assert "sets" not in {each.part for each in ready(world.state).failing}


def test_a_way_around_the_firewall_is_not_called_enforcing_or_ready(world):
    world.manager.ready.set()
    world.manager.governor.firewall = object()
    world.plan.force = replace(world.plan.force, gaps=("a flowtable takes packets past the rules",))
    assert status(world.state).state == "not enforcing"
    assert status(world.state).problem == "a flowtable takes packets past the rules"
    assert "sets" in {each.part for each in ready(world.state).failing}


def test_what_is_only_shown_and_fails_is_not_called_shown(world):
    world.sets.enforces = False
    world.manager.problem = "nobody writes"
    assert status(world.state).state == "not enforcing"
    assert "sets" in {each.part for each in ready(world.state).failing}


@pytest.mark.parametrize(
    ("enforces", "problem", "rules", "meaning"),
    [
        (True, None, None, "your firewall rules decide"),
        (True, None, 0, "your firewall rules decide, and none uses the sets: only names are blocked"),
        (True, None, 1, "your firewall rules decide; 1 rule uses the sets"),
        (True, "no right", None, "no right"),
        (False, None, None, MEANINGS["shown, not enforced"]),
    ],
)
def test_the_state_is_explained_in_words(world, enforces, problem, rules, meaning):
    world.manager.ready.set()
    world.sets.enforces, world.manager.problem = enforces, problem
    assert status(world.state, rules).meaning == meaning


def test_the_state_speaks_of_no_unused_sets_if_there_are_none():
    world = World(document("Endpoint", "ci", addresses=["10.1.0.5"]))
    world.manager.ready.set()
    assert status(world.state, 0).meaning == "no policy fills a set: dnsproxy blocks nothing"


@pytest.mark.parametrize("kinds", [["settings"], ["policies"], ["settings", "policies"]])
def test_a_failed_reload_has_the_same_words_everywhere(world, kinds):
    world.files.faults |= dict.fromkeys(kinds, "a.yaml:1: x")
    for said in str(problems(status(world.state))), service_status(world.state), str(ready(world.state)):
        assert said.count("keeping the previous") == said.count("keeping the previous configuration") == 1


def test_everything_that_needs_attention_is_a_sentence(world):
    world.files.faults |= {"policies": "a.yaml:1: x", "settings": "a.yaml:1: x"}
    world.parts.broken = lambda: {"warm-up": "KeyError: 'x'"}
    spec = endpoint_set(("inet", "dnsproxy"), CI, 4, ports=True)
    world.manager.writer.failing[spec] = "set full"
    assert problems(status(world.state)) == [
        f"set {spec}: set full",
        "keeping the previous configuration because of an error: a.yaml:1: x",
        "warm-up failed; retrying: KeyError: 'x'",
        "DynDNS: Domain default/www: halted",
    ]
