"""The warning about users whose ranges in /etc/subuid overlap."""

import re
from dataclasses import replace

import pytest
from helpers.commands.admin_world import World
from helpers.router.home import document, native

from dnsproxy.admin.finders import findings
from dnsproxy.rules.endpoints import EndpointTable


@pytest.mark.parametrize(
    ("mode", "first_id", "expected"),
    [("audit", 100_999, ["default/alice"]), ("audit", 101_000, []), ("enforce", 100_999, [])],
)
async def test_an_enforced_user_shares_ids_with_an_audited_one(mode, first_id, expected):
    world = World(
        document("Endpoint", "alice", users=[54321])
        + document("Endpoint", "bob", users=[54322])
        + native("alice")
        + document("EgressPolicy", "all", endpointSelector={}, allow=[], mode=mode)
    )
    alice = replace(world.endpoint("alice"), subordinate_ids=(range(100_000, 101_000),))
    bob = replace(world.endpoint("bob"), subordinate_ids=(range(first_id, 200_000),))
    world.state.endpoints = lambda: EndpointTable([alice, bob], world.endpoints.host)
    assert [each.subject for each in findings(world.state) if each.code == "ids-shared"] == expected


@pytest.mark.parametrize(("ids", "shared_from"), [(range(50, 150), [100]), (range(50, 100), [])])
async def test_a_user_without_a_policy_has_a_lower_range(ids, shared_from):
    users = document("Endpoint", "alice", users=[54321]) + document("Endpoint", "bob", users=[54322])
    world = World(users + native("alice"))
    alice = replace(world.endpoint("alice"), subordinate_ids=(range(100, 200),))
    bob = replace(world.endpoint("bob"), subordinate_ids=(ids,))
    world.state.endpoints = lambda: EndpointTable([alice, bob], world.endpoints.host)
    messages = [each.message for each in findings(world.state) if each.code == "ids-shared"]
    assert [int(re.search(r"IDs from (\d+)", message)[1]) for message in messages] == shared_from
