"""What `why` says of DNAT, other firewalls and the user's rules. tests/e2e has the real ones."""

from unittest.mock import AsyncMock

import pytest
from helpers.commands.admin_world import CI, HOST, POLICY, World

from dnsproxy.errors import Finding
from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.own_rules.report import NO_DNS, Answer
from dnsproxy.explain.why import probe
from dnsproxy.explain.why.diagnosis import diagnose
from dnsproxy.explain.why.facts import Reply
from dnsproxy.explain.why.surroundings import CONNECTION, Obstacle
from dnsproxy.explain.why.targets import read_target
from dnsproxy.namemanager.elements import SetSpec
from dnsproxy.rules.compiled import Destination
from dnsproxy.wire import addresses

ADDRESS, BACKEND = "93.184.216.34", "93.184.216.35"
IN_NO_SET = "93.184.216.99"
ALLOWING = """---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: api}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow: [api.example.com]
"""
DROPPED = Obstacle("another table drops it", "open that table", subject=CONNECTION)
DNAT = Destination(addresses.from_text(BACKEND), (6, 8443))


@pytest.fixture
def world():
    world = World(POLICY.partition("---")[0] + ALLOWING)
    world.learn(CI, "api.example.com", ADDRESS)
    return world


@pytest.fixture
def explain(world, monkeypatch):
    monkeypatch.setattr(world.sets, "count_rules", AsyncMock(return_value=1))
    reply = Reply("NOERROR", (addresses.from_text(ADDRESS),))
    monkeypatch.setattr(probe.Client, "ask", AsyncMock(return_value=reply))

    async def explain(target=f"{ADDRESS}:443", *, client=CI, translated=None, obstacles=(), rules=None):
        monkeypatch.setattr(world.state.surroundings, "translation", AsyncMock(return_value=translated))
        monkeypatch.setattr(world.state.surroundings, "obstacles", AsyncMock(return_value=list(obstacles)))
        monkeypatch.setattr(questions, "about_connection", AsyncMock(return_value=rules or Answer()))
        async with world.writing():
            finding, evidence = await diagnose(world.state, world.plan.places[client], read_target(target))
        return finding, [item.line() for item in evidence]

    return explain


async def test_the_server_behind_dnat_is_named_and_tried(world, explain):
    _, evidence = await explain(translated=DNAT)
    assert any("DNAT" in line and BACKEND in line for line in evidence)
    assert world.tried == [(BACKEND, 8443)]


@pytest.mark.parametrize("translated", [None, DNAT])
async def test_another_firewall_is_the_cause(explain, translated):
    finding, _ = await explain(translated=translated, obstacles=[DROPPED])
    assert not finding.fine
    assert DROPPED.fix in finding.advice


async def test_rules_that_certainly_accept_outweigh_the_search_for_obstacles(explain):
    finding, _ = await explain(obstacles=[DROPPED], rules=Answer(passes=True))
    assert finding.fine


async def test_rules_that_refuse_an_allowed_address_are_the_cause(explain):
    finding, _ = await explain(rules=Answer(refuser="chain mine", fix="accept the set"))
    assert "chain mine" in finding.answer
    assert "accept the set" in finding.advice


@pytest.mark.parametrize(("target", "end"), [(f"{ADDRESS}:22", "it on port 22/tcp"), (ADDRESS, "refuses it")])
async def test_a_refusal_names_the_port_if_there_is_one(explain, target, end):
    finding, _ = await explain(target, rules=Answer(refuser="chain mine"))
    assert finding.answer.endswith(end)


@pytest.mark.parametrize(("client", "is_fault"), [(CI, False), (HOST, True)])
async def test_refusing_an_address_in_no_set_is_a_fault_only_without_a_policy(explain, client, is_fault):
    finding, _ = await explain(IN_NO_SET, client=client, rules=Answer(refuser="chain mine"))
    assert ("chain mine" in finding.answer) == is_fault


@pytest.mark.parametrize(
    ("target", "open_port", "expected"),
    [
        (f"{ADDRESS}:22", None, "your firewall rules accept it on port 22/tcp"),
        (ADDRESS, (6, 25), "your firewall rules accept it on port 25/tcp"),
        (IN_NO_SET, None, "none of its sets, but your rules accept it on port 443/tcp"),
    ],
)
async def test_the_answer_says_on_which_port_the_rules_accept(explain, target, open_port, expected):
    finding, _ = await explain(target, rules=Answer(passes=True, port=open_port))
    assert expected in finding.answer


@pytest.mark.parametrize(("target", "is_cause"), [("api.example.com", True), (ADDRESS, False)])
async def test_rules_that_refuse_queries_are_the_cause_only_for_a_name(explain, target, is_cause):
    fault = Finding(NO_DNS, "error", CI, "chain mine refuses its queries", "accept port 53")
    finding, _ = await explain(target, rules=Answer(passes=True, lookup=fault))
    assert (finding.advice == fault.fix) == is_cause


@pytest.mark.parametrize(
    ("target", "is_our_set", "is_from_user"),
    [(IN_NO_SET, False, True), (IN_NO_SET, True, False), (ADDRESS, False, False)],
)
async def test_an_element_that_only_the_user_has_added_is_named(explain, target, is_our_set, is_from_user):
    spec = SetSpec("inet", "filter", "allowed4", version=4, ports=False, ours=is_our_set)
    finding, _ = await explain(target, rules=Answer(passes=True, sets=[spec]))
    assert ("your own element" in finding.answer) == is_from_user


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (Answer(passes=True), "no firewall rule uses the sets"),
        (Answer(refuser="chain mine"), "not in the sets"),
    ],
)
async def test_rules_that_use_no_set_may_still_refuse(world, explain, rules, expected):
    world.sets.count_rules.return_value = 0
    finding, _ = await explain(IN_NO_SET, rules=rules)
    assert expected in finding.answer


async def test_an_element_of_the_user_does_not_answer_a_question_about_a_name(explain):
    probe.Client.ask.return_value = Reply("NOERROR", (addresses.from_text(IN_NO_SET),))
    spec = SetSpec("inet", "filter", "allowed4", version=4, ports=False, ours=False)
    finding, _ = await explain("api.example.com", rules=Answer(passes=True, sets=[spec]))
    assert "api.example.com" in finding.answer
