"""Where `why` answers otherwise for a pod than for a machine."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from helpers.commands.admin_world import CI, POLICY, World
from helpers.commands.answers import evidence_lines
from helpers.pods import cluster_world

from dnsproxy.admin.why import why
from dnsproxy.explain.why import probe
from dnsproxy.explain.why.facts import Reply
from dnsproxy.kubernetes.agent import objects
from dnsproxy.rules.compiled import Destination
from dnsproxy.wire import addresses, names

SERVICE = "db.default.svc.cluster.local"


@pytest.fixture
async def world():
    world = World(POLICY.replace("git.example.net", SERVICE))
    object.__setattr__(world.endpoints.named(CI), "source", "kubernetes")
    world.plan.governs = lambda endpoint: endpoint.key == CI
    async with world.writing():
        yield world


async def test_a_pod_on_the_same_bridge_is_closed(world):
    world.links = {"10.1.0.5": "cni0", "10.1.0.9": "cni0"}
    assert "is closed to default/ci" in (await why(world.state, "10.1.0.9:80", CI)).answer


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("web", "web.default.svc.cluster.local"),
        ("web.shop.svc:80", "web.shop.svc.cluster.local"),
        ("web.", "web"),
    ],
)
async def test_a_short_name_means_what_it_means_in_a_policy(world, typed, meant):
    assert (await why(world.state, typed, CI)).answer.startswith(f"{meant} is denied")


@pytest.mark.parametrize(
    ("target", "name", "entry"),
    [
        ("10.96.0.7:8080", "web.shop.svc.cluster.local", "web.shop.svc.cluster.local:8080/TCP"),
        ("10.244.1.9:80", "web.shop.svc.cluster.local", "web.shop.svc.cluster.local:8080/TCP"),
        ("10.244.1.9:80", "10-244-1-9.pod.cluster.local", "10.244.1.9:80/TCP"),
    ],
)
async def test_the_advice_for_an_address_is_the_service_that_leads_there(world, target, name, entry):
    front = Destination(addresses.from_text("10.96.0.7"), (6, 8080))
    world.rulebook.name_of = lambda _: (names.from_text(name), front)
    assert (await why(world.state, target, CI)).advice.startswith(f'- "{entry}"')


@pytest.mark.parametrize(("target", "offered"), [("web.shop.svc:80", False), ("evil.example.net:80", True)])
async def test_no_grant_is_offered_for_a_service_since_it_would_be_refused(world, target, offered):
    evidence = evidence_lines(await why(world.state, target, CI))
    assert any(line.startswith("for now") for line in evidence) is offered


async def test_the_advice_is_never_to_move_the_policy_of_another_tenant():
    world = World(POLICY.replace("matchLabels: {app: web}", "matchLabels: {app: ci}"))
    async with world.writing():
        assert "another namespace" in (await why(world.state, "a.example.org", CI)).answer
        for statement in world.plan.policy.statements:
            object.__setattr__(statement, "source", "kubernetes")
        assert "another namespace" not in (await why(world.state, "a.example.org", CI)).answer


async def test_the_advice_is_never_to_move_a_policy_that_restricts_somebody():
    world = World(POLICY.replace("matchLabels: {app: web}", ""))
    async with world.writing():
        assert (await why(world.state, "a.example.org:443", CI)).entry == '"a.example.org:443/TCP"'


@pytest.mark.parametrize(
    ("client", "known_name", "subject"),
    [(CI, "www.example.com", "www.example.com"), ("shop/web", "", "93.184.216.34")],
)
async def test_no_service_is_proposed_for_a_known_name_or_to_a_machine(world, client, known_name, subject):
    front = Destination(addresses.from_text("10.96.0.7"), (6, 8080))
    world.rulebook.name_of = lambda _: (names.from_text(SERVICE), front)
    if known_name:
        world.learn(client, known_name, "93.184.216.34")
    assert subject in (await why(world.state, "93.184.216.34:80", client)).advice


@pytest.mark.parametrize(
    ("name", "address", "is_translated", "blames_backend"),
    [
        ("a.test", "93.184.216.34", True, True),
        ("db.shop.svc.cluster.local", "192.168.0.1", False, True),
        ("a.test", "192.168.0.1", False, False),
    ],
    ids=["DNAT", "headless Service", "ordinary name"],
)
async def test_a_backend_on_a_node_is_named_as_the_cause(
    world, monkeypatch, name, address, is_translated, blames_backend
):
    world.enforce(cluster_world.World("allow: [db, a.test]", "EgressPolicy").force)
    world.plan.governs = lambda endpoint: endpoint.is_pod
    node = Destination(addresses.from_text("192.168.0.1"), (6, 80))
    world.rulebook.backend = lambda _: node if is_translated else None
    reply = Reply("NOERROR", (addresses.from_text(address),))
    monkeypatch.setattr(probe.Client, "ask", AsyncMock(return_value=reply))
    found = await why(world.state, f"{name}:80", cluster_world.CLIENT.key)
    assert not found.fine
    assert ("it leads to 192.168.0.1" in found.answer) == blames_backend


@pytest.mark.parametrize(
    ("dns_policy", "listed", "mode", "probed", "said"),
    [
        ("ClusterFirst", "192.168.0.53", "enforce", "10.96.0.10", "it asks 10.96.0.10, so"),
        ("None", "127.0.0.1", "enforce", "10.96.0.10", "it asks 10.96.0.10, so"),
        ("None", "192.168.0.53", "audit", "192.168.0.53", "it asks 192.168.0.53, so"),
        ("None", "192.168.0.53", "enforce", "", "it asks 192.168.0.53, but the upstream servers answer"),
        ("Default", "192.168.0.53", "enforce", "", ""),
    ],
)
async def test_the_spec_of_a_pod_tells_its_server(world, monkeypatch, dns_policy, listed, mode, probed, said):
    force = cluster_world.World(f"mode: {mode}, allow: [db]", "EgressPolicy").force
    world.enforce(replace(force, dns_servers=frozenset([addresses.from_text("10.96.0.10")])))
    server = objects.dns_server({"spec": {"dnsPolicy": dns_policy, "dnsConfig": {"nameservers": [listed]}}})
    world.rulebook.pod_network = Mock(
        own_dns_server=lambda _: server, plugin_refusals=AsyncMock(return_value=[])
    )
    monkeypatch.setattr(
        probe, "Client", Mock(return_value=Mock(ask=AsyncMock(return_value=Reply("NXDOMAIN"))))
    )

    found = await why(world.state, "db:80", cluster_world.CLIENT.key)
    assert probe.Client.call_args.args[-1] == (addresses.from_text(probed) if probed else b"")
    evidence = "\n".join(evidence_lines(found))
    assert said in evidence if said else "it asks" not in evidence
    assert ("does not exist" in found.answer) == (probed == "10.96.0.10")
