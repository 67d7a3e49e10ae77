"""Without a firewall, the advice names the setting that covers the endpoints which have a policy."""

import re

import pytest
from helpers.commands.admin_world import World
from helpers.router.home import document, native

from dnsproxy.admin.finders import findings

ENDPOINTS = document("Endpoint", "host") + document("Endpoint", "tv", addresses=["10.1.0.5"])


@pytest.mark.parametrize(
    ("restricted", "settings"),
    [(["host"], ["host"]), (["tv"], ["inside"]), (["host", "tv"], ["host", "inside"])],
)
async def test_the_fix_for_unused_sets(restricted, settings):
    world = World(ENDPOINTS + "".join(native(name, "example.com:443") for name in restricted))
    world.manager.ready.set()
    world.state.survey.rules = 0
    [fix] = [each.fix for each in findings(world.state) if each.code == "sets-unused"]
    assert re.findall(r"firewall\.(\w+)", fix) == settings
    assert "restart" in fix


async def test_a_failure_without_inside_interfaces_does_not_point_at_them():
    world = World(ENDPOINTS + native("host", "example.com:443"))
    world.manager.ready.set()
    world.manager.problem = "the kernel refuses the sets"
    [fix] = [each.fix for each in findings(world.state) if each.code == "not-enforcing"]
    assert fix == "remove the cause, and run `dnsproxy sets resync`"
