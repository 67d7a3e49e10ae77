"""Endpoints, and how much they have learned."""

from __future__ import annotations

import pytest
from helpers.commands.admin_world import CI, HOST, POLICY, WEB, World, rows

from dnsproxy.admin.endpoints import endpoints


@pytest.fixture
def world() -> World:
    return World()


def test_endpoints_with_what_they_have_learned(world):
    world.learn(CI, "www.example.com", "93.184.216.34", "93.184.216.35")
    found = {row["endpoint-id"]: row for row in rows(endpoints(world.state))}
    assert list(found) == [HOST, CI, WEB]
    assert found[CI] == {
        "reference": found[CI]["reference"],
        "inherited": 0,
        "neighbours": [],
        "units": [],
        "files": [],
        "users": [],
        "caveat": None,
        "audited": False,
        "timed-audit": False,
        "workload-id": None,
        "source": "files",
        "endpoint-id": CI,
        "labels": {"app": "ci"},
        "addresses": ["10.1.0.5/32", "fd00::5/128"],
        "deny": None,
        "restricted": True,
        "names": 1,
        "ips": 2,
        "zombies": 0,
        "evicted": 0,
    }
    assert found[WEB]["deny"] == "refused"
    assert not found[HOST]["restricted"]


def test_a_machine_is_listed_with_its_mac_address():
    machine = 'spec: {macs: ["02:00:00:00:00:20"]}'
    world = World(
        f"{POLICY}---\napiVersion: dnsproxy/v1\nkind: Endpoint\nmetadata: {{name: tv}}\n{machine}\n"
    )
    addresses = {row["endpoint-id"]: row["addresses"] for row in rows(endpoints(world.state))}
    assert addresses["default/tv"] == ["02:00:00:00:00:20"]
