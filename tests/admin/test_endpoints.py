"""Endpoints, and how much they have learned."""

from __future__ import annotations

from unittest import mock

import pytest
from helpers.commands.admin_world import CI, HOST, POLICY, WEB, World, rows
from helpers.router.home import document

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
        "has-policy": True,
        "blocks": False,
        "inherited": 0,
        "machine": None,
        "has-many-machines": False,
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


@pytest.mark.parametrize(
    ("spec", "blocks"),
    [("deny: [ads.test]", True), ("deny: [192.0.2.1]", True), ("deny: [ads.test]\nmode: audit", False)],
)
def test_an_endpoint_with_only_a_block_list_has_a_policy(spec, blocks):
    world = World(f"clients: [10.0.0.0/8]\n{spec}\n")
    found = {row["endpoint-id"]: (row["has-policy"], row["blocks"]) for row in rows(endpoints(world.state))}
    assert found == {HOST: (False, False), "default/policies": (True, blocks)}


@pytest.mark.parametrize("size", [2, 20])
def test_the_list_walks_the_neighbour_table_once_for_all_machines(monkeypatch, size):
    macs = [bytes((2, 0, 0, 0, 0, number)) for number in range(size)]
    world = World(POLICY + "".join(document("Endpoint", f"m{mac[5]}", macs=[mac.hex(":")]) for mac in macs))
    neighbours = mock.Mock(wraps={bytes((10, 77, 0, mac[5])): mac for mac in macs})
    monkeypatch.setattr(world.state.endpoints(), "_neighbours", neighbours)
    found = {row["endpoint-id"]: row["neighbours"] for row in rows(endpoints(world.state))}
    assert [found[f"default/m{at}"] for at in range(size)] == [[f"10.77.0.{at}"] for at in range(size)]
    assert neighbours.items.call_count == 1
