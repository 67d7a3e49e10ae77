"""The sample of hand-written rules under real traffic. tests/e2e/test_flow.py adds the program."""

from __future__ import annotations

import pytest
from helpers.router.firewall_world import OTHER, SERVER, again, ask, connected, world
from helpers.router.sites import SAMPLE_MAC, SAMPLE_RULES, mac_of

pytestmark = pytest.mark.kernel

families = pytest.mark.parametrize("version", [4, 6])
kinds = pytest.mark.parametrize("kind", ["tcp", "udp"])


@pytest.fixture(scope="module")
def network():
    yield from world()


@pytest.fixture
def net(network):
    """The network with the rules for the client `ci`; its proxy has another port than 53."""
    network.router.run("nft", "flush", "ruleset")
    load(network)
    return network


def load(net):
    rules = SAMPLE_RULES.read_text().replace(SAMPLE_MAC, mac_of(net.ci))
    rules = rules.replace("th dport 53 redirect", "th dport 53 redirect to :5353")
    net.router.run("nft", "-f", "-", stdin=rules.replace("th dport 53 accept", "th dport 5353 accept"))


def change(net, verb, name, element):
    net.router.run(
        "nft", verb, "element", "inet", "dnsproxy", f"ep.default.ci-runner.{name}", f"{{ {element} }}"
    )


@families
@kinds
def test_the_client_reaches_the_addresses_in_its_sets_and_others_reach_all(net, version, kind):
    assert ask(net.ci, SERVER[version], kind) == "refused"
    assert ask(net.tv, SERVER[version], kind) == "web"
    change(net, "add", f"port{version}", f"{SERVER[version]} . {kind} . 80")
    assert ask(net.ci, SERVER[version], kind) == "web"
    assert ask(net.ci, SERVER[version], kind, 443) == "refused"
    change(net, "add", f"addr{version}", SERVER[version])
    assert ask(net.ci, SERVER[version], kind, 443) == "web"
    assert ask(net.ci, OTHER[version], kind) == "refused"


@families
@kinds
def test_dns_of_the_client_comes_to_the_proxy(net, version, kind):
    assert ask(net.ci, SERVER[version], kind, 53) == "proxy"
    assert ask(net.tv, SERVER[version], kind, 53) == "foreign"


@families
def test_loading_again_keeps_the_addresses_and_an_open_connection_outlasts_empty_sets(net, version):
    change(net, "add", f"addr{version}", SERVER[version])
    load(net)
    with connected(net.ci, SERVER[version]) as stream:
        assert again(stream) == "web"
        net.router.run("nft", "flush", "ruleset")
        load(net)
        assert ask(net.ci, SERVER[version]) == "refused"
        assert again(stream) == "web"
