"""What `why` says when a resolver's search list is involved."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from helpers.commands.admin_world import CI, HOST, World
from helpers.commands.answers import evidence_lines
from helpers.router.home import document, native

from dnsproxy import config
from dnsproxy.admin.why import why
from dnsproxy.explain.why import probe
from dnsproxy.explain.why.facts import Reply
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.wire import names

CLIENT = document("Endpoint", "ci", addresses=["10.1.0.5"])
POD_DOMAINS = ".default.svc.cluster.local", ".svc.cluster.local", ".cluster.local"


def world_with(documents):
    world = World(documents)
    world.manager.ready.set()
    return world


def ask_in_turn(world, *asked):
    for name in asked:
        world.now += 0.01
        world.ask(name)


def server_says(monkeypatch, code, *addresses):
    monkeypatch.setattr(probe.Client, "ask", AsyncMock(return_value=Reply(code, addresses)))


@pytest.mark.parametrize("code", ["NXDOMAIN", "NOERROR", "REFUSED"])
@pytest.mark.parametrize("domain", ["lan", "office.example.com"])
@pytest.mark.parametrize(("text", "client"), [("nas", ""), ("nas", CI), ("nas:445", CI), (CI, "")])
async def test_the_full_name_is_the_entry_to_add(monkeypatch, code, domain, text, client):
    server_says(monkeypatch, code)
    world = world_with(CLIENT + native("ci", "nas"))
    ask_in_turn(world, f"nas.{domain}", "nas")
    found = await why(world.state, text, client)
    assert found.answer == f"nas.{domain} is denied to {CI}: no rule allows this name"
    assert found.advice.startswith(f'- "nas.{domain}:{445 if ":" in text else 443}')


async def test_a_local_domain_comes_before_a_site_with_the_same_first_label(monkeypatch):
    server_says(monkeypatch, "NXDOMAIN")
    world = world_with(CLIENT + native("ci", "nas"))
    ask_in_turn(world, "nas.example.org", "nas.lan", "nas", "nasa.lan")
    assert (await why(world.state, "nas", CI)).advice.startswith('- "nas.lan:')


async def test_the_search_list_of_the_host_counts_before_any_program_has_asked(monkeypatch, tmp_path):
    server_says(monkeypatch, "NXDOMAIN")
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\nsearch lan\n")
    world = world_with("clients: [host]\nallow: [nas]\n")
    world.state.settings = config.read(f'upstream: {{resolv_conf: "{tmp_path}/resolv.conf"}}', "settings")
    assert (await why(world.state, "nas", HOST)).advice.startswith('- "nas.lan:')


async def test_a_short_name_that_has_an_address_stays(monkeypatch):
    server_says(monkeypatch, "NOERROR", bytes([93, 184, 216, 34]))
    world = world_with(CLIENT + native("ci", "nas"))
    ask_in_turn(world, "nas.lan", "nas")
    assert "nas.lan" not in (await why(world.state, "nas", CI)).answer


async def test_without_any_trace_of_the_domain_the_answer_still_mentions_it(monkeypatch):
    server_says(monkeypatch, "NXDOMAIN")
    found = await why(world_with(CLIENT + native("ci", "nas")).state, "nas", CI)
    assert "allow the full name, such as nas.lan" in found.answer


@pytest.mark.parametrize(("name", "entry"), [("nas", "other"), ("db.prod", "db.prod")])
async def test_a_denied_or_longer_name_gets_the_full_name_as_evidence(monkeypatch, name, entry):
    server_says(monkeypatch, "NXDOMAIN")
    world = world_with(CLIENT + native("ci", entry))
    ask_in_turn(world, f"{name}.lan", name)
    found = await why(world.state, name, CI)
    assert found.answer.startswith(f"{name} ")
    assert any(f"also tried {name}.lan" in line for line in evidence_lines(found))


@pytest.mark.parametrize("key", ["allow", "resolve"])
async def test_variants_of_allowed_names_do_not_hide_the_refusals_of_a_pod(key):
    allowed = [f"{label}.example.org" for label in "cde"]
    world = world_with(CLIENT + document("EgressPolicy", "ci", endpointSelector={}, **{key: allowed}))
    for name in "a.example.net", "b.example.net", *allowed:
        ask_in_turn(world, *(name + domain for domain in POD_DOMAINS), name)
        if name in allowed:
            world.learn(CI, name, "93.184.216.34")
    found = await why(world.state, CI)
    refused = [line.split()[1] for line in evidence_lines(found) if line.startswith("refused")]
    assert refused == ["b.example.net,", "a.example.net,"]


async def test_variants_do_not_hide_the_refusals_of_a_container_that_has_ended():
    world = world_with(CLIENT + native("ci"))
    without_container = world.force
    container = Endpoint("docker", "job", {"dnsproxy.allow": ""}, (), source="docker")
    world.enforce(replace(world.force, endpoints=world.endpoints.beside([container])))
    for text in "a.example.net", "a.example.net.lan":
        name = names.from_text(text)
        world.exchange.seen.query(container.key, name, world.view().verdict(name), world.now)
    world.enforce(without_container)
    lines = evidence_lines(await why(world.state, container.key))
    assert [line.split()[1] for line in lines if line.startswith("refused")] == ["a.example.net,"]


async def test_a_ping_does_not_hide_the_refusal_of_a_container_that_has_ended():
    world = world_with(CLIENT + native("ci"))
    without_container = world.force
    container = Endpoint("docker", "job", {"dnsproxy.allow": ""}, (), source="docker")
    world.enforce(replace(world.force, endpoints=world.endpoints.beside([container])))
    for text in "a.example.net", "34.216.184.93.in-addr.arpa":
        name = names.from_text(text)
        world.now += 1
        world.exchange.seen.query(container.key, name, world.view().verdict(name), world.now)
    world.enforce(without_container)
    for text in "", container.key:
        assert (await why(world.state, text)).answer.startswith("a.example.net ")
