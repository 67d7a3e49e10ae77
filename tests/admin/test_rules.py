"""The policy in force: selectors, rules, numbers."""

from __future__ import annotations

import re

import pytest
from helpers.commands.admin_world import CI, WEB, World, plain, rows

from dnsproxy.admin.rules import policy, rules, selectors


@pytest.fixture
def world() -> World:
    return World()


def test_how_much_each_selector_matches(world):
    world.learn(CI, "www.example.com", "93.184.216.34", "93.184.216.35")
    world.learn(CI, "api.example.com", "93.184.216.34")
    world.learn(WEB, "www.example.com", "93.184.216.34")
    found = rows(selectors(world.state))
    assert found == [
        {"selector": "**.example.org.", "names": 0, "ips": 0, "endpoints": 0},
        {"selector": "*.example.com.", "names": 3, "ips": 4, "endpoints": 2},
        {"selector": "git.example.net.", "names": 0, "ips": 0, "endpoints": 0},
    ]


def test_rules_say_what_they_let_through(world):
    found = rows(rules(world.state, CI))
    connects = [row for row in found if row["kind"] == "connect"]
    assert connects[1] == {
        "policy": "EgressPolicy default/ci",
        "path": "spec.allow[1]",
        "text": connects[1]["text"],
        "at": connects[1]["at"],
        "kind": "connect",
        "ports": ["22/tcp", "22/udp", "443/tcp"],
        "sets": ["git"],
        "cidrs": ["10.0.0.0/8"],
        "endpoints": 1,
    }
    assert "git.example.net" in connects[1]["text"]
    assert re.fullmatch(r"policies\.yaml:\d+", connects[1]["at"])
    resolves = {row["path"] for row in found if row["kind"] == "resolve"}
    assert resolves == {"spec.allow[0]", "spec.allow[1]", "spec.resolve[0]"}
    assert {row["policy"] for row in rows(rules(world.state))} == {
        "EgressPolicy default/ci",
        "EgressPolicy shop/web",
    }


def test_a_denial_and_an_asking_without_names_are_rules_too():
    world = World(
        """
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: host}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  egress: [{toPorts: [{ports: [{port: "53", protocol: ANY}]}]}]
  egressDeny: [{toPorts: [{ports: [{port: "25", protocol: TCP}]}]}]
"""
    )
    found = rows(rules(world.state))
    assert {"deny": ["25/tcp"]}.items() <= {row["kind"]: row["ports"] for row in found}.items()
    assert [row["ports"] for row in found if row["kind"] == "resolve"] == [["53/tcp", "53/udp", "53/sctp"]]


def test_the_policy_in_numbers(world):
    world.files.faults = {"policies": "p.yaml:1:1: no"}
    row = plain(policy(world.state))
    numbers = {key: row[key] for key in ("enforcement", "endpoints", "restricted", "selectors", "faults")}
    assert numbers == {
        "enforcement": "default",
        "endpoints": 3,
        "restricted": 2,
        "selectors": 3,
        "faults": {"policies": "p.yaml:1:1: no"},
    }
