"""What `why` says of DNAT, other firewalls and the user's rules. tests/e2e has the real ones."""

from unittest.mock import AsyncMock

import pytest
from helpers.commands.admin_world import CI, POLICY, World

from dnsproxy.explain.diagnosis.case import Case
from dnsproxy.explain.diagnosis.causes import Target
from dnsproxy.explain.diagnosis.surroundings import CONNECTION, Obstacle
from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.own_rules.report import Answer
from dnsproxy.rules.compiled import Destination
from dnsproxy.wire import addresses

ADDRESS, BACKEND = "93.184.216.34", "93.184.216.35"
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
    async def explain(*, translated=None, obstacles=(), rules=None):
        monkeypatch.setattr(world.sets, "count_rules", AsyncMock(return_value=1))
        monkeypatch.setattr(world.state.surroundings, "translation", AsyncMock(return_value=translated))
        monkeypatch.setattr(world.state.surroundings, "obstacles", AsyncMock(return_value=list(obstacles)))
        monkeypatch.setattr(questions, "about_connection", AsyncMock(return_value=rules or Answer()))
        target = Target(address=addresses.from_text(ADDRESS), port=(6, 443))
        async with world.writing():
            return await Case(world.state, world.plan.places[CI], target).explain()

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
