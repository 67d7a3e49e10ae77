"""What the kernel tells about the links of a node and of its pods."""

import subprocess
from contextlib import contextmanager

import pytest
from helpers.netns import network_namespace

from dnsproxy.kubernetes.agent.node import survey

pytestmark = pytest.mark.kernel


@contextmanager
def other_namespace():
    """Yield the ID of a process in a new network namespace."""
    with subprocess.Popen(
        ["unshare", "-n", "sh", "-c", "echo; read _"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        holder.stdout.readline()
        yield holder.pid


def test_uplinks_and_other_ways_out_are_told_from_the_links_of_pods():
    with network_namespace(), other_namespace() as pod, other_namespace() as outside:
        script = f"""
            ip link add eth0 up type veth peer lan netns {outside}
            ip address add 192.0.2.2/24 dev eth0
            ip route add default via 192.0.2.1
            ip link add cali1 up type veth peer eth0 netns {pod}
            ip link add net1 link eth0 netns {pod} type macvlan
            nsenter -n -t {pod} ip link add docker0 type bridge
            nsenter -n -t {pod} ip link add nested master docker0 type veth peer eth0 netns {outside}
            nsenter -n -t {pod} ip link add inner type veth peer inner2
            ip link add br0 type bridge
            ip link add port link eth0 master br0 type macvlan
            ip link add cni0 type bridge
        """
        subprocess.run(["sh", "-ec", script], check=True, timeout=60)
        node = survey(None)
    (link,) = node.links
    assert link.name == "cali1"
    assert [way.name for way in node.ways_out[link.namespace]] == ["net1"]
    assert node.uplinks & {"eth0", "br0", "cni0", "cali1"} == {"eth0", "br0"}


@pytest.mark.parametrize(
    ("further_link", "ways"),
    [
        ("", []),
        ("nsenter -n -t {nested} ip link add deeper type veth peer eth0 netns {deepest}", []),
        ("ip link add net1 link uplink netns {nested} type macvlan", ["inner"]),
        ("ip link add cali2 type veth peer eth1 netns {nested}", ["inner"]),
        (
            """ip link add cali2 type veth peer eth1 netns {nested}
            nsenter -n -t {nested} sh -ec 'ip link add br0 type bridge; ip link set eth1 master br0'""",
            ["inner"],
        ),
    ],
)
def test_a_veth_to_a_nested_namespace_is_a_way_out_only_if_that_has_one(further_link, ways):
    with (
        network_namespace(),
        other_namespace() as pod,
        other_namespace() as nested,
        other_namespace() as deepest,
    ):
        script = f"""
            ip link add uplink type bridge
            ip link add cali1 up type veth peer eth0 netns {pod}
            nsenter -n -t {pod} ip link add inner type veth peer eth0 netns {nested}
            {further_link.format(nested=nested, deepest=deepest)}
        """
        subprocess.run(["sh", "-ec", script], check=True, timeout=60)
        node = survey(None)
    assert [way.name for way in node.ways_out[node.links[0].namespace]] == ways
