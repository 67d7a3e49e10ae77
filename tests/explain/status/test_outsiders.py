"""Which devices count as outside the firewall. tests/e2e/test_findings.py has real interfaces."""

import pytest
from helpers.commands.admin_world import World
from helpers.router.home import document, native

from dnsproxy import config
from dnsproxy.explain.status import outsiders
from dnsproxy.linux import interfaces, rtnetlink
from dnsproxy.linux.rtnetlink import Link, Neighbour, Route

ADDRESS, MAC, ROUTER = bytes([10, 1, 0, 5]), bytes.fromhex("020000000005"), bytes([10, 1, 0, 1])
DEVICE = document("Endpoint", "ci", addresses=["10.1.0.5"])
RESTRICTED = native("ci", "a.test")
OTHER = Link("lan2", 7)


@pytest.fixture
def find(monkeypatch):
    async def run(documents=DEVICE + RESTRICTED, link=OTHER, mac=MAC, gateway=None, *, forwards=True):
        """Return the outsiders if the route to the device uses `link`. With a `mac`, it is a neighbour."""
        route = Route(link.number, gateway)
        monkeypatch.setattr(rtnetlink, "links", lambda: [Link("lan", 2), link])
        monkeypatch.setattr(rtnetlink, "neighbours", lambda: [Neighbour(ADDRESS, link.number, mac, 0, 0)])
        monkeypatch.setattr(rtnetlink, "routes", lambda _: [Route(link.number), route])
        monkeypatch.setattr(rtnetlink, "route_to", lambda _: route)
        monkeypatch.setattr(interfaces, "towards", lambda _: "wan")
        monkeypatch.setattr(outsiders, "forwarding_off", lambda *_: [] if forwards else ["off"])
        world = World(documents)
        world.state.settings = config.read("firewall: {inside: [lan, 'guest*']}", "dnsproxy.yaml")
        monkeypatch.setattr(world.manager.governor, "firewall", object())
        return list((await outsiders.find_outsiders(world.state)).values())

    return run


@pytest.mark.parametrize(
    "facts",
    [
        {},
        {"documents": document("Endpoint", "ci", macs=[MAC.hex(":")]) + RESTRICTED},
        {"mac": None, "gateway": ROUTER},
        {"mac": None, "link": Link("lan2", 7, kind="wireguard")},
    ],
    ids=["a neighbour", "known by its MAC address", "behind a router", "behind a tunnel"],
)
async def test_a_restricted_device_behind_an_unlisted_interface_is_found(find, facts):
    assert await find(**facts) == [("default/ci", ADDRESS, "lan2")]


EVERYBODY = document("Endpoint", "ci", addresses=["0.0.0.0/0"]) + RESTRICTED
NO_OUTSIDERS = {
    "a listed interface": {"link": Link("guest0", 7)},
    "the uplink": {"link": Link("wan", 7)},
    "a port of a bridge": {"link": Link("port", 7, bridge=2)},
    "no forwarding": {"forwards": False},
    "switched off": {"mac": None},
    "no policy": {"documents": DEVICE},
    "no endpoint": {"documents": RESTRICTED},
    "a silent machine of an endpoint for everybody": {"documents": EVERYBODY, "gateway": ROUTER},
}


@pytest.mark.parametrize("facts", NO_OUTSIDERS.values(), ids=NO_OUTSIDERS)
async def test_nothing_else_raises_the_alarm(find, facts):
    assert await find(**facts) == []
