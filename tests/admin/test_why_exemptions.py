"""What `why` says of the connections that need no rule: to this host, its containers, and a pod itself."""

from dataclasses import replace
from ipaddress import ip_network
from unittest.mock import AsyncMock, Mock

import pytest
from helpers.commands.admin_world import CI, HOST, POLICY, World
from helpers.commands.answers import evidence_lines

from dnsproxy.admin.why import why
from dnsproxy.rules.compiled import Destination
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.wire import addresses

OWN, CONTAINER, POD, VIRTUAL = "127.0.0.1", "172.17.0.2", "10.244.0.5", "10.96.0.7"
UNIT = "default/backup"
FURTHER_ENDPOINTS = [
    Endpoint("default", "backup", {"app": "ci"}, (ip_network("127.1.0.1"),), units=("backup.service",)),
    Endpoint("docker", "web", {}, (ip_network(CONTAINER),), published=((6, 80),)),
    Endpoint("default", "pod", {"app": "ci"}, (ip_network(POD),), source="kubernetes"),
]


@pytest.fixture
async def world():
    world = World(POLICY.replace("  resolve:", f"  deny: ['{POD}:25']\n  resolve:"))
    world.enforce(replace(world.force, endpoints=world.endpoints.beside(FURTHER_ENDPOINTS)))
    world.plan.governs = lambda _: True
    async with world.writing():
        yield world


def web_server(address):
    return Destination(addresses.from_text(address), (6, 80))


@pytest.mark.parametrize(
    ("client", "target", "expected"),
    [
        (HOST, f"{OWN}:22", "this host may reach itself"),
        (UNIT, f"{OWN}:22", "may reach the programs of this host"),
        (CI, f"{OWN}:22", "is closed"),
        (HOST, f"{CONTAINER}:80", "ports that its containers publish"),
        (UNIT, f"{CONTAINER}:80", "ports that its containers publish"),
        (UNIT, f"{CONTAINER}:81", "is closed"),
        (CI, f"{CONTAINER}:80", "is closed"),
        (CI, f"{OWN}:ping", "all clients may ping this host"),
        (CI, f"{CONTAINER}:ping", "is closed"),
    ],
)
async def test_an_exemption_holds_only_for_its_clients_and_targets(world, client, target, expected):
    assert expected in (await why(world.state, target, client)).answer


async def test_a_port_of_this_host_counts_as_the_container_that_it_leads_to(world):
    world.rulebook.backend = lambda _: web_server(CONTAINER)
    assert "ports that its containers publish" in (await why(world.state, f"{OWN}:8080", UNIT)).answer


@pytest.mark.parametrize(
    ("other_backend", "expected"), [(None, "back to the pod itself"), (web_server("10.244.0.6"), "is closed")]
)
async def test_a_pod_needs_no_rule_for_a_service_whose_only_backend_it_is(world, other_backend, expected):
    world.rulebook.backend = lambda _: web_server(POD)
    world.rulebook.pod_network = Mock(
        name_of=lambda _: None,
        other_backend=Mock(return_value=other_backend),
        plugin_refusals=AsyncMock(return_value=[]),
        own_dns_server=lambda _: None,
    )
    assert expected in (await why(world.state, f"{VIRTUAL}:80", "default/pod")).answer


async def test_a_machine_needs_a_rule_even_if_dnat_leads_back_to_it(world):
    world.rulebook.backend = lambda _: web_server("10.1.0.5")
    assert "is closed" in (await why(world.state, f"{VIRTUAL}:80", CI)).answer


async def test_a_denial_holds_also_on_the_way_back_to_a_pod(world):
    world.rulebook.backend = lambda _: Destination(addresses.from_text(POD), (6, 25))
    assert "is denied" in (await why(world.state, f"{VIRTUAL}:25", "default/pod")).answer


async def test_a_backend_other_than_the_pod_itself_is_not_replaced(world):
    world.rulebook.backend = lambda _: web_server("10.244.0.7")
    world.rulebook.pod_network = Mock(
        name_of=lambda _: None,
        other_backend=Mock(return_value=web_server("10.244.0.6")),
        plugin_refusals=AsyncMock(return_value=[]),
        own_dns_server=lambda _: None,
    )
    found = await why(world.state, f"{VIRTUAL}:80", "default/pod")
    assert any("10.244.0.7" in line for line in evidence_lines(found))
