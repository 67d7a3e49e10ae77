"""What `why` says of a short name that the search list of this host completes, as in a sidecar's pod."""

from unittest.mock import AsyncMock

import pytest
from helpers.commands.admin_world import World
from helpers.commands.answers import evidence_lines
from helpers.router.home import document

from dnsproxy import config
from dnsproxy.admin.why import why
from dnsproxy.explain.why import probe
from dnsproxy.explain.why.facts import Reply

HOST = "default/host"
POLICY = document(
    "EgressPolicy", "names", endpointSelector={"matchLabels": {"reserved:host": ""}}, allow=["*.*.svc.test"]
)


@pytest.mark.parametrize("client", ["", HOST])
@pytest.mark.parametrize(
    ("text", "search", "subject"),
    [
        ("db.shop", "other.test svc.test", "db.shop.svc.test"),
        ("db.shop.", "svc.test", "db.shop"),
        ("db.shop", "other.test", "db.shop"),
        ("db.shop", "a..b", "db.shop"),
        ("example.org", "svc.test", "example.org"),
    ],
)
async def test_a_name_is_completed_only_if_a_program_has_found_it_so(tmp_path, text, search, subject, client):
    file = tmp_path / "resolv.conf"
    file.write_text(f"# Büro\nnameserver 127.0.0.1\nsearch {search}\n", "latin-1")
    world = World(POLICY)
    world.state.settings = config.read(f'upstream: {{resolv_conf: "{file}"}}', "dnsproxy.yaml")
    world.learn(HOST, "db.shop.svc.test", "93.184.216.34")
    async with world.writing():
        found = await why(world.state, text, client)
    assert subject in found.answer.replace(":", " ").split()
    assert ("is denied" in found.answer) == (subject != "db.shop.svc.test")


async def explain_after_lookup(folder, text, domain, entry, address):
    """Return what `why TEXT` says after a program has found the text below a search domain."""
    file = folder / "resolv.conf"
    file.write_text(f"nameserver 127.0.0.1\nsearch {domain}\n")
    selector = {"matchLabels": {"reserved:host": ""}}
    world = World(document("EgressPolicy", "names", endpointSelector=selector, allow=[entry]))
    world.state.settings = config.read(f'upstream: {{resolv_conf: "{file}"}}', "dnsproxy.yaml")
    world.learn(HOST, f"{text}.{domain}", address)
    async with world.writing():
        return await why(world.state, text)


@pytest.mark.parametrize("address", ["93.184.216.34", "192.168.1.2"])
@pytest.mark.parametrize("name", ["github.com", "api.svc.example.com"])
async def test_a_wildcard_record_in_a_search_domain_does_not_hide_a_denial(tmp_path, name, address):
    found = await explain_after_lookup(tmp_path, name, "home.example.de", "**.home.example.de", address)
    assert (found.answer, found.fine) == (f"{name} is denied to {HOST}: no rule allows this name", False)


@pytest.mark.parametrize("address", ["93.184.216.34", "10.96.0.7"])
@pytest.mark.parametrize(
    ("text", "domain", "entry"),
    [
        ("nas", "home.example.de", "**.home.example.de"),
        ("db.eu", "corp.example", "DB.eu.corp.example:443"),
        ("web", "shop.svc.cluster.local", "web.shop.svc.cluster.local"),
        ("db-0.db", "shop.svc.cluster.local", "**.cluster.local"),
        ("db.shop.svc", "cluster.local", "**.cluster.local"),
    ],
)
async def test_a_short_name_is_completed_also_if_its_address_is_private(
    tmp_path, text, domain, entry, address
):
    found = await explain_after_lookup(tmp_path, text, domain, entry, address)
    assert f"{text}.{domain}" in found.answer


async def test_a_service_that_is_allowed_without_cidrs_is_offered_them(tmp_path, monkeypatch):
    monkeypatch.setattr(
        probe.Client, "ask", AsyncMock(return_value=Reply("NOERROR", (bytes([10, 96, 0, 7]),)))
    )
    domain = "shop.svc.cluster.local"
    found = await explain_after_lookup(tmp_path, "web", domain, f"web.{domain}", "10.96.0.7")
    assert "private address 10.96.0.7" in found.answer
    assert "cidrs" in found.advice


IN_FULL = "if you mean a Service in the namespace shop, allow web.shop.svc.cluster.local, with `cidrs`"


@pytest.mark.parametrize(
    ("name", "text", "hint"),
    [
        ("web", "web", IN_FULL),
        ("web.shop", "web.shop:80", IN_FULL),
        ("web.shop", "", IN_FULL),
        (
            "web.shop.svc.cluster.local",
            "web.shop.svc.cluster.local",
            "if this is a Service, it also needs `cidrs` with its address",
        ),
        ("www.example.org", "www.example.org", None),
    ],
)
async def test_a_denied_name_that_may_be_a_service_is_shown_in_full(name, text, hint):
    world = World(POLICY)
    for domain in ".shop.svc.cluster.local", ".svc.cluster.local", ".cluster.local", "":
        world.now += 0.001
        world.ask(name + domain, source="127.0.0.1")
    async with world.writing():
        evidence = evidence_lines(await why(world.state, text, HOST))
    assert [line for line in evidence if "Service" in line] == ([f"search   {hint}"] if hint else [])
