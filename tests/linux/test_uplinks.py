"""Which network the host is in, judged from what netlink would say."""

from types import SimpleNamespace

import pytest

from dnsproxy.linux import rtnetlink, uplinks
from dnsproxy.linux.rtnetlink import Address, Link, Neighbour, Route
from dnsproxy.linux.uplinks import Gateway
from dnsproxy.wire.addresses import from_text

WLAN, TUNNEL, BRIDGE = 2, 3, 4
HOME_MAC, OTHER_MAC = "02:00:00:00:00:01", "02:00:00:00:00:02"
ROUTER, ROUTER6 = "192.168.1.1", "fe80::1"


@pytest.fixture
def host(monkeypatch):
    """The first of its `gateways` with an IP version has the default route. Each is (address, link, MAC)."""
    made = SimpleNamespace(gateways=[(ROUTER, WLAN, HOME_MAC)], addresses=[])

    def route_to(target):
        routes = (Route(link, from_text(address)) for address, link, _ in made.gateways)
        return next((route for route in routes if len(route.gateway) == len(target)), Route())

    def neighbours():
        found = [
            Neighbour(from_text(ROUTER), BRIDGE, bytes(6), 0, 0),
            Neighbour(bytes(4), WLAN, bytes(6), 0, 0),
        ]
        for address, link, mac in made.gateways:
            found.append(
                Neighbour(from_text(address), link, bytes.fromhex(mac.replace(":", "")) or None, 0, 0)
            )
        return found

    def gateways(links):
        return {from_text(address) for address, link, _ in made.gateways if link in links}

    links = [Link("wlan0", WLAN), Link("wg0", TUNNEL, kind="wireguard"), Link("br0", BRIDGE, kind="bridge")]
    monkeypatch.setattr(rtnetlink, "route_to", route_to)
    monkeypatch.setattr(rtnetlink, "neighbours", neighbours)
    monkeypatch.setattr(rtnetlink, "links", lambda: links)
    monkeypatch.setattr(rtnetlink, "addresses", lambda: made.addresses)
    monkeypatch.setattr(uplinks.routes, "gateways", gateways)
    monkeypatch.setattr("socket.if_nameindex", lambda: [(link.number, link.name) for link in links])
    return made


@pytest.mark.parametrize(
    ("gateways", "expected"),
    [
        ([(ROUTER6, WLAN, HOME_MAC), (ROUTER, WLAN, HOME_MAC)], Gateway(ROUTER, HOME_MAC)),
        ([(ROUTER6, WLAN, "")], Gateway(ROUTER6)),
        ([], None),
    ],
)
def test_the_default_gateway_is_that_of_ipv4_if_there_is_one(host, gateways, expected):
    host.gateways = gateways
    assert uplinks.default_gateway() == expected


SITUATIONS = {
    "at home": ([(ROUTER, WLAN, HOME_MAC)], False),
    "offline": ([], False),
    "only IPv6 is up so far": ([(ROUTER6, WLAN, OTHER_MAC)], False),
    "the MAC address is not resolved yet": ([(ROUTER, WLAN, "")], False),
    "a VPN has the default route": ([("10.8.0.1", TUNNEL, ""), (ROUTER, WLAN, HOME_MAC)], False),
    "another router with the same address": ([(ROUTER, WLAN, OTHER_MAC)], True),
    "another address": ([("10.0.0.1", WLAN, OTHER_MAC)], True),
}


@pytest.mark.parametrize(("gateways", "has_left"), SITUATIONS.values(), ids=SITUATIONS)
def test_only_another_network_is_a_move(host, gateways, has_left):
    host.gateways = gateways
    assert uplinks.has_left(Gateway(ROUTER, HOME_MAC)) == has_left


def test_without_the_former_mac_address_the_same_gateway_is_no_move(host):
    assert not uplinks.has_left(Gateway(ROUTER))


def address(text, link=WLAN, *, is_global=True, flags=0, created=1):
    return Address(from_text(text), link, 24, is_global, flags, 0, created)


@pytest.mark.parametrize(
    ("added", "is_another_network"),
    [
        (address("10.8.0.2", TUNNEL), True),
        (address("192.168.1.7", created=2), True),
        (address("2001:db8:2::7"), True),
        (address("2001:db8:1::8", created=2), False),
        (address("2001:db8:2::7", flags=1), False),
        (address("fe80::7", is_global=False), False),
        (address("172.17.0.1", BRIDGE), False),
    ],
    ids=["VPN", "assigned anew", "prefix", "same prefix", "temporary", "link-local", "containers"],
)
def test_the_fingerprint_changes_with_the_network_alone(host, added, is_another_network):
    host.addresses = [address("192.168.1.7"), address("2001:db8:1::7")]
    before = uplinks.fingerprint()
    host.addresses.append(added)
    assert (uplinks.fingerprint() != before) == is_another_network
