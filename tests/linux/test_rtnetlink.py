"""The typed tables, read from a real kernel in a network namespace."""

import os
import subprocess
from socket import if_nametoindex

import pytest
from helpers.netns import network_namespace

from dnsproxy.linux import rtnetlink
from dnsproxy.wire.addresses import from_text

pytestmark = pytest.mark.kernel


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


@pytest.fixture(autouse=True)
def bridge_with_a_pod():
    with network_namespace():
        ip("link add net1 type bridge", "address add 198.51.100.7/25 dev net1")
        pod = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    with network_namespace():
        ip(
            "link add br0 type bridge",
            f"link add veth0 type veth peer name eth0 netns /proc/{os.getpid()}/fd/{pod}",
            "link set veth0 master br0",
            "link set br0 up",
            "address add 192.0.2.1/24 dev br0",
            "route add 203.0.113.0/24 via 192.0.2.254",
            "neigh add 192.0.2.9 lladdr 02:00:00:00:00:09 dev br0",
        )
        yield
    os.close(pod)


def test_a_veth_leads_to_the_links_and_addresses_of_the_other_namespace():
    (veth,) = (link for link in rtnetlink.links() if link.kind == "veth")
    assert (veth.name, veth.bridge) == ("veth0", if_nametoindex("br0"))

    in_pod = {link.name: link for link in rtnetlink.links(veth.peer_namespace)}
    assert "br0" not in in_pod
    assert (in_pod["eth0"].number, in_pod["net1"].kind) == (veth.peer, "bridge")
    (address,) = (entry for entry in rtnetlink.addresses(veth.peer_namespace) if entry.is_global)
    assert address[:3] == (from_text("198.51.100.7"), in_pod["net1"].number, 25)


def test_routes_and_neighbours_name_their_link():
    bridge = if_nametoindex("br0")
    through_router = rtnetlink.Route(bridge, from_text("192.0.2.254"))
    assert rtnetlink.route_to(from_text("203.0.113.5")) == through_router
    assert through_router in rtnetlink.routes(bridge)
    assert through_router not in rtnetlink.routes(if_nametoindex("veth0"))
    assert rtnetlink.route_to(from_text("192.0.2.1")) == rtnetlink.Route()
    machines = [entry[:3] for entry in rtnetlink.neighbours() if entry.mac]
    assert machines == [(from_text("192.0.2.9"), bridge, bytes.fromhex("020000000009"))]
