"""The rules of "Restrict a container" in docs/sets-recipes.md, on a real bridge."""

from pathlib import Path

import pytest
from helpers.guides.sets_guide import CONTAINER, block
from helpers.router.firewall_world import CI, SERVER, ask, world

pytestmark = pytest.mark.kernel


@pytest.fixture
def network():
    yield from world()


@pytest.mark.skipif(not Path("/proc/sys/net/bridge").is_dir(), reason="needs the module br_netfilter")
def test_containers_reach_each_other_also_when_the_bridge_is_filtered(network):
    network.router.sysctl("net.bridge.bridge-nf-call-iptables", 1)
    network.router.sysctl("net.bridge.bridge-nf-call-ip6tables", 1)
    network.router.run("nft", "-f", "-", stdin=block(CONTAINER, "nft").replace("jobs0", "br0"))
    for version in 4, 6:
        assert ask(network.tv, CI[version]) == "neighbour"
        assert ask(network.tv, SERVER[version]) == "refused"
