"""What `why` says of a short name that the search list of this host completes, as in a sidecar's pod."""

import pytest
from helpers.commands.admin_world import World
from helpers.router.home import document

from dnsproxy import config
from dnsproxy.admin.why import why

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
    file.write_text(f"nameserver 127.0.0.1\nsearch {search}\n")
    world = World(POLICY)
    world.state.settings = config.read(f'upstream: {{resolv_conf: "{file}"}}', "dnsproxy.yaml")
    world.learn(HOST, "db.shop.svc.test", "93.184.216.34")
    async with world.writing():
        found = await why(world.state, text, client)
    assert subject in found.answer.replace(":", " ").split()
    assert ("is denied" in found.answer) == (subject != "db.shop.svc.test")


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
        evidence = (await why(world.state, text, HOST)).evidence
    assert [line for line in evidence if "Service" in line] == ([f"search   {hint}"] if hint else [])
