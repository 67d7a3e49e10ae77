"""What the routes do with the IP or MAC address of one machine in a network, and with the network's name."""

import json
from contextlib import asynccontextmanager

import aiohttp
import pytest
from helpers.commands.admin_world import World
from helpers.router.home import document, native

from dnsproxy.admin import server
from dnsproxy.linux.interfaces import Neighbour
from dnsproxy.wire import addresses, names

pytestmark = pytest.mark.network

LAN, TV, PC = "default/lan", "10.1.0.5", "10.1.0.20"
PEER = "a socket"  # A query without one counts as the daemon's own.
TV_MAC = "02:00:00:00:00:05"
MACS = {addresses.from_text(TV): b"\2\0\0\0\0\5", addresses.from_text(PC): b"\2\0\0\0\0\6"}
NETWORK = document("Endpoint", "lan", addresses=["10.1.0.0/24"])
FILES = NETWORK + native("lan", "*.open.test")


@asynccontextmanager
async def network(tmp_path, files=FILES):
    """Yield a world in which each of two machines was answered a name and refused another, and its API."""
    world, path = World(files), tmp_path / "admin.sock"
    world.state.seen.machines.macs = MACS
    world.state.neighbours = lambda: {each: Neighbour(mac, 1.0, inside=True) for each, mac in MACS.items()}
    for machine, source, answer in ("tv", TV, "93.184.216.1"), ("pc", PC, "93.184.216.2"):
        world.ask(f"{machine}.shut.test", source, PEER)
        world.ask(f"{machine}.open.test", source, PEER)
        world.learn(LAN, f"{machine}.open.test", answer)
        world.now += 1
    session = aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path)))

    async def call(method, target, /, **parameters):
        async with session.request(method, f"http://d/v1/{target}", params=parameters) as answer:
            return answer.status, await answer.json()

    call.session = session
    async with world.writing(), server.serve(world.state, path=path, listen=None), session:
        yield world, call


async def listed(call, endpoint):
    _, rows = await call("GET", "lookups", endpoint=endpoint)
    return sorted(row["fqdn"].partition(".")[0] for row in rows)


@pytest.mark.parametrize("typed", [TV, TV_MAC])
@pytest.mark.parametrize("options", [{}, {"connections": "true"}, {"dry-run": "true"}])
async def test_the_names_of_a_network_are_not_forgotten_for_one_of_its_addresses(tmp_path, typed, options):
    async with network(tmp_path) as (_, call):
        status, body = await call("DELETE", "lookups", endpoint=typed, matchpattern="*", **options)
        assert (status, f"give {LAN} in place of the address" in body["error"]) == (409, True)
        assert await listed(call, LAN) == ["pc", "tv"]


async def test_a_machine_that_is_singled_out_has_its_own_names_and_is_still_a_part_of_its_network(tmp_path):
    async with network(tmp_path) as (world, call):
        await call("POST", "grants", endpoint=TV, name="*.granted.test", seconds=600)
        world.learn("default/machine-10-1-0-5", "pc.open.test", "93.184.216.2")  # as it inherits the name
        world.learn("default/machine-10-1-0-5", "tv.open.test", "93.184.216.1")
        assert await listed(call, TV) == ["tv"]
        assert await listed(call, LAN) == ["pc", "pc", "tv", "tv"]

        async with call.session.get(
            "http://d/v1/events", params={"endpoint": LAN, "greet": "true"}
        ) as events:
            await events.content.readline()
            world.now += 1
            world.ask("later.shut.test", TV, PEER)
            world.ask("last.shut.test", PC, PEER)
            assert json.loads(await events.content.readline())["client"] == TV
        world.now += 1
        world.ask("latest.shut.test", TV, PEER)
        _, explained = await call("GET", "why", target=LAN)
        assert "latest.shut.test" in explained["answer"]
        assert "last.shut.test from 10.1.0.20" in str(explained["details"])

        options = {"matchpattern": "*", "connections": "true"}
        assert await call("DELETE", "lookups", endpoint=TV, **options) == (200, {"pairs": 2})
        world.learn("default/machine-10-1-0-5", "tv.open.test", "93.184.216.1")
        world.now += 1
        assert await call("DELETE", "lookups", endpoint=LAN, **options) == (200, {"pairs": 3})


@pytest.mark.parametrize("typed", [TV, TV_MAC])
@pytest.mark.parametrize("route", ["lookups", "seen", "seen/variants", "seen/answers", "zombies", "clients"])
async def test_a_listing_for_an_address_has_only_that_machine(tmp_path, route, typed):
    async with network(tmp_path) as (world, call):
        for machine, source in ("tv", TV), ("pc", PC):
            world.ask(f"{machine}.shut.test.lan", source, PEER)
            name = names.from_text(f"{machine}.open.test")
            world.state.seen.answer(LAN, "stripped", bytes((10, 9, 9, 9)), name, world.now)
        if route == "zombies":
            world.now += 400
            world.collect()
        of_machine, of_network = [str(await call("GET", route, endpoint=each)) for each in (typed, LAN)]
        assert ("'tv." in of_machine, "'pc." in of_machine, "'pc." in of_network) == (True, False, True)


@pytest.mark.parametrize("typed", [TV, TV_MAC])
@pytest.mark.parametrize("clients", ["10.1.0.0/24", "0.0.0.0/0"])
async def test_why_and_its_commands_are_about_the_machine_that_was_typed(tmp_path, typed, clients):
    async with network(tmp_path, FILES.replace("10.1.0.0/24", clients)) as (_, call):
        _, explained = await call("GET", "why", target=typed)
    assert [line["text"] for line in explained["details"] if line["kind"] in ("grant", "save")] == [
        f"dnsproxy allow tv.shut.test:443 -e {typed}",
        f"dnsproxy allow tv.shut.test:443 -e {typed} --save",
    ]


async def test_events_follow_a_mac_address_that_no_endpoint_has(tmp_path):
    url = f"http://d/v1/events?endpoint={TV_MAC}&greet=true"
    async with network(tmp_path) as (world, call), call.session.get(url) as events:
        assert events.status == 200
        await events.content.readline()
        for source in PC, TV:
            world.ask("later.shut.test", source, PEER)
        assert json.loads(await events.content.readline())["client"] == TV


@pytest.mark.parametrize(
    ("route", "parameter"), [("why", "target"), ("why", "endpoint"), ("lookups", "endpoint")]
)
async def test_an_unknown_mac_address_is_called_so(tmp_path, route, parameter):
    async with network(tmp_path) as (_, call):
        status, body = await call("GET", route, **{parameter: "02:00:00:00:00:77"})
    assert (status, "no client is known to have the MAC address" in body["error"]) == (404, True)


@pytest.mark.parametrize(("method", "route"), [("POST", "audits"), ("GET", "recipient")])
async def test_a_mac_address_that_the_kernel_has_forgotten_does_not_mean_its_network(tmp_path, method, route):
    async with network(tmp_path) as (world, call):
        world.state.neighbours = dict
        status, body = await call(
            method, route, endpoint=TV_MAC, **{"seconds": 60} if method == "POST" else {}
        )
    assert (status, "is not in the neighbour table" in body["error"]) == (409, True)


async def test_a_grant_for_an_endpoint_names_the_clients_in_its_network_that_it_leaves_out(tmp_path):
    async with network(tmp_path, FILES + "---\nclients: [10.1.0.7]\nallow: [camera.test]\n") as (_, call):
        _, grant = await call("POST", "grants", endpoint=LAN, name="*", seconds=600)
    assert "it leaves out 10.1.0.7" in str(grant["notes"])
