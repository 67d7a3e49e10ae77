"""What `why` says of an allowed name that is in none of the user's sets."""

from unittest.mock import AsyncMock

import pytest
from helpers.commands.admin_world import CI, POLICY, WEB, World

from dnsproxy.admin.why import why
from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.own_rules.report import Answer
from dnsproxy.namemanager.elements import SetSpec

ADDRESS = "93.184.216.34"
RECIPE = """---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: recipe}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow: [{name: video.example.com, set: "4#inet#t#mine"}, api.example.com]
"""


@pytest.mark.parametrize(("more", "fine"), [("", False), ('  resolve: ["*"]', True)], ids=["restrict", "vpn"])
async def test_it_fails_only_if_the_sets_restrict(monkeypatch, more, fine):
    async def count_rules(specs=None):
        return 0 if specs else 1

    world = World(POLICY.partition("---")[0] + RECIPE + more)
    monkeypatch.setattr(world.sets, "count_rules", count_rules)
    world.learn(CI, "api.example.com", ADDRESS)
    async with world.writing():
        found = await why(world.state, f"{ADDRESS}:443", CI)
    assert "none of your sets" in found.answer + found.advice
    assert found.fine == fine


MINE = SetSpec("inet", "t", "mine", version=4, ports=False, ours=False)


@pytest.fixture
def answer(monkeypatch):
    async def answer(name, rules, *, recipe=RECIPE, reads_our_sets=False):
        """Return the answer about the address of a name, given what the user's `rules` do with it."""

        async def count_rules(specs=None):
            return int(reads_our_sets) if specs else 1

        world = World(POLICY.partition("---")[0] + recipe)
        world.sets.kernel[MINE] = {}
        monkeypatch.setattr(world.sets, "count_rules", count_rules)
        monkeypatch.setattr(questions, "about_connection", AsyncMock(return_value=rules))
        world.learn(CI, name, ADDRESS)
        async with world.writing():
            return (await why(world.state, f"{ADDRESS}:443", CI)).answer

    return answer


async def test_only_the_named_sets_count_if_the_rules_read_no_others(answer):
    assert "is in the sets" in await answer("video.example.com", Answer(passes=True))
    assert "none of its sets, but your rules accept" in await answer("api.example.com", Answer(passes=True))


async def test_our_element_is_not_called_the_users_even_on_a_closed_port(answer):
    recipe, rules = RECIPE.replace("set:", "ports: [22], set:"), Answer(passes=True, sets=[MINE])
    found = await answer("video.example.com", rules, recipe=recipe, reads_our_sets=True)
    assert "your own element" not in found


HOST_WITH_SETS = """---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: host}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  set: "4#inet#t#mine"
  allow: [api.example.com]
"""


@pytest.mark.parametrize("more", ["", HOST_WITH_SETS], ids=["free host", "restricted host"])
async def test_rules_that_cannot_be_judged_are_not_said_to_block_nothing(monkeypatch, more):
    world = World(POLICY.rpartition("---")[0] + more)
    world.unreachable = "Connection refused"
    monkeypatch.setattr(questions, "about_connection", AsyncMock(return_value=Answer(doubt="it translates")))
    async with world.writing():
        found = await why(world.state, f"{ADDRESS}:7", WEB)
    assert "cannot tell whether your firewall rules do" in found.answer
    assert world.tried == []  # A connection of this host meets other rules than the client's.
