"""Which servers may get any DNS message, such as an UPDATE or an AXFR."""

import pytest
from helpers.engine.exchange_world import World
from helpers.router.home import BLUE, ENDPOINTS, RED, cilium, dns_rule

from dnsproxy.rules.destinations import destination
from dnsproxy.wire.addresses import from_text as packed


def opened_protocols(policy, server, endpoint="app"):
    world = World(1, ENDPOINTS + policy)
    return [
        protocol
        for protocol in ("UDP", "TCP")
        if destination(world.force, world.endpoint(endpoint), packed(server), protocol).opened
    ]


def denial(port, protocol):
    return {"toCIDR": [f"{RED}/32"], "toPorts": [{"ports": [{"port": port, "protocol": protocol}]}]}


@pytest.mark.parametrize(
    ("denied", "opened"),
    [
        (denial("53", "ANY"), []),
        (denial("53", "TCP"), ["UDP"]),
        (denial("53", "UDP"), ["TCP"]),
        (denial("853", "ANY"), ["UDP", "TCP"]),
        ({"toCIDR": [f"{RED}/32"]}, []),
        ({"toEntities": ["world"]}, []),
        ({"toCIDR": [f"{BLUE}/32"]}, ["UDP", "TCP"]),
    ],
)
def test_a_denial_closes_an_opened_server(denied, opened):
    assert opened_protocols(cilium("app", dns_rule(RED, names=None), egressDeny=[denied]), RED) == opened


@pytest.mark.parametrize(
    "rule", [dns_rule(RED), dns_rule(BLUE, names=None), dns_rule(toEntities=["world"], names=None)]
)
def test_only_a_rule_with_its_address_and_without_names_opens_a_server(rule):
    assert opened_protocols(cilium("app", rule), RED) == []


def test_a_server_is_opened_only_for_the_selected_endpoint():
    assert opened_protocols(cilium("app", dns_rule(RED, names=None)), RED, endpoint="guest") == []
