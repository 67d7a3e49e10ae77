"""With `upstream.routes`, `why` speaks only of the servers that get the name."""

from unittest.mock import AsyncMock

import pytest
from helpers.commands.admin_world import CI, World
from helpers.commands.answers import evidence_lines

from dnsproxy.admin.why import why
from dnsproxy.errors import Finding
from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.why import inquiry
from dnsproxy.explain.why.facts import Reply
from dnsproxy.proxy.upstream.servers import FAILURES, Routes, Server
from dnsproxy.wire import addresses, names

USUAL, ROUTED = "192.0.2.53", "192.0.2.54"
PUBLIC_NAME, INNER_NAME, ADDRESS = "www.example.com", "corp.example.com", "93.184.216.34"
for_both_names = pytest.mark.parametrize(
    ("name", "asked", "other"), [(INNER_NAME, ROUTED, USUAL), (PUBLIC_NAME, USUAL, ROUTED)]
)


@pytest.fixture
def world():
    """Neither server has a socket, so each lookup fails."""
    world = World()
    world.upstream.current = Routes([world.server], {names.from_text("corp.example.com"): [Server(ROUTED)]})
    world.flights.set_routes(world.upstream.current)
    for server in world.upstream.current:
        server.failures = FAILURES
    return world


def block(monkeypatch, *servers):
    faults = [
        Finding("", "error", f"{each}:53", f"a chain refuses {each}", f"admit {each}") for each in servers
    ]
    monkeypatch.setattr(questions, "about_upstream", AsyncMock(return_value=faults))


async def ask(world, target):
    async with world.writing():
        return await why(world.state, target, CI)


@for_both_names
async def test_a_name_without_an_answer_blames_its_own_server(world, name, asked, other):
    found = await ask(world, name)
    assert found.answer == f"{name} gets no answer: no upstream server can be reached ({asked}:53)"
    assert found.advice.startswith(f"dig @{asked} {name} ")
    assert f"{asked}:53 has not answered" in str(evidence_lines(found))
    assert other not in str(evidence_lines(found))


@for_both_names
async def test_a_rule_that_blocks_the_server_of_other_names_is_no_cause(
    world, monkeypatch, name, asked, other
):
    block(monkeypatch, other)
    assert (await ask(world, name)).advice.startswith(f"dig @{asked} ")
    block(monkeypatch, USUAL, ROUTED)
    assert (await ask(world, name)).advice == f"admit {asked}"


@for_both_names
async def test_the_server_of_other_names_does_not_replace_a_blocked_one(
    world, monkeypatch, name, asked, other
):
    cached = Reply(addresses=(addresses.from_text(ADDRESS),))
    monkeypatch.setattr(inquiry, "ask_as", AsyncMock(return_value=cached))
    world.learn(CI, name, ADDRESS)
    block(monkeypatch, asked)
    assert "still resolves, but that will not last" in (await ask(world, name)).answer
    block(monkeypatch, other)
    assert (await ask(world, name)).fine


async def test_an_address_without_a_name_lists_all_servers_that_are_down(world):
    evidence = str(evidence_lines(await ask(world, ADDRESS)))
    assert (USUAL in evidence, ROUTED in evidence) == (True, True)
