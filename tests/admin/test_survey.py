"""What the daemon reads for its findings, and how often."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from helpers.commands.admin_world import World
from helpers.router.home import document

from dnsproxy import config
from dnsproxy.errors import Finding
from dnsproxy.explain.why import surroundings
from dnsproxy.explain.why.surroundings import Obstacle

ENDPOINT = document("Endpoint", "ci", addresses=["10.1.0.5"])
USER_SET = "4#inet#mine#web"


@pytest.fixture(autouse=True)
def saved_copies(monkeypatch):
    """What the files of nftables.service would give."""
    found = []
    monkeypatch.setattr(surroundings, "saved_table", lambda: found)
    return found


async def survey_of(world):
    await world.state.surveyor.refresh()
    return world.state.survey


@pytest.mark.parametrize(
    ("spec", "used_set", "is_unused"),
    [
        ({"set": USER_SET}, "other", True),
        ({"set": USER_SET}, "web", False),
        ({"set": USER_SET}, "ep.default.ci.addr4", False),
        ({"set": USER_SET, "mode": "audit"}, "other", False),
        ({"set": USER_SET, "mode": "sets"}, "other", False),
        ({}, "other", False),
    ],
)
async def test_the_sets_of_a_restricting_policy_that_no_rule_reads(spec, used_set, is_unused):
    async def count_rules(specs=None):
        return int(specs is None or any(each.name == used_set for each in specs))

    world = World(ENDPOINT + document("EgressPolicy", "ci", endpointSelector={}, allow=["a.test"], **spec))
    world.manager.ready.set()
    world.sets.count_rules = count_rules
    assert (await survey_of(world)).unused_sets == ([(USER_SET,)] if is_unused else [])


@pytest.mark.parametrize(
    ("settings", "folder", "is_lacking"),
    [("docker: {}", "gone", True), ("docker: {}", "", False), ("", "gone", False)],
)
async def test_a_missing_policy_folder_is_looked_for_beside_a_container_engine(
    tmp_path, settings, folder, is_lacking
):
    world = World()
    world.state.settings = config.read(settings, "dnsproxy.yaml")
    world.configure(directory=tmp_path / folder)
    assert (await survey_of(world)).lacks_folder == is_lacking


async def test_an_obstacle_is_looked_for_every_few_seconds_and_its_end_is_seen_at_once(saved_copies):
    world = World()
    await survey_of(world)
    saved_copies.append(Finding("saved-ruleset", "warning", "", "a file has our table"))
    world.now += 4
    assert not (await survey_of(world)).saved_copies
    world.now += 2
    assert (await survey_of(world)).saved_copies
    assert (await survey_of(world)).saved_copies, "also in the very next survey"
    saved_copies.clear()
    assert not (await survey_of(world)).saved_copies


@pytest.mark.parametrize(
    ("settings", "has_firewall", "problems"),
    [("", False, []), ("", True, ["certain"]), ("docker: {}", True, ["certain", "docker0"])],
)
async def test_certain_obstacles_to_forwarding_count_behind_our_firewall(
    monkeypatch, settings, has_firewall, problems
):
    obstacles = [Obstacle("certain", ""), Obstacle("possible", "", certain=False)]
    monkeypatch.setattr(surroundings, "of_forwarding", lambda *_, **__: obstacles)
    monkeypatch.setattr(surroundings, "forwarding_off", lambda _version, bridge: [Obstacle(bridge, "")])
    world = World()
    world.state.settings = config.read(settings, "dnsproxy.yaml")
    world.manager.governor.firewall = object() if has_firewall else None
    world.plan.force = replace(world.force, interfaces=(SimpleNamespace(name="docker0"),))
    for _ in range(2):
        assert [each.message for each in (await survey_of(world)).obstacles] == problems
