from __future__ import annotations

import subprocess

import pytest
from helpers.netns import network_namespace

from dnsproxy.linux.interfaces import numbers, problems

pytestmark = pytest.mark.kernel

LINKS = """
    link add br0 type bridge
    link add br1 type bridge
    link add lan1 type veth peer name wan0
    link add veth1 type veth peer name veth2
    link set lan1 master br0
    link set veth1 master br1
"""


@pytest.fixture(autouse=True)
def links():
    with network_namespace():
        subprocess.run(["ip", "-batch", "-"], input=LINKS, text=True, check=True)
        yield


@pytest.mark.parametrize("name", ["br0", "wan0", "veth2", "later*", "lo"])
def test_an_interface_that_routes_may_be_inside(name):
    assert problems([name]) == []


@pytest.mark.parametrize(
    ("name", "bridge"), [("lan1", "br0"), ("lan*", "br0"), ("veth1", "br1"), ("veth*", "br1")]
)
def test_a_name_that_is_only_a_port_is_a_problem_that_names_its_bridge(name, bridge):
    (found,) = problems(["wan0", name])
    assert f"{name} is a port of the bridge {bridge}" in found
    assert problems([bridge, name]) == []


def test_a_name_that_no_interface_has_is_a_problem_that_lists_them():
    (found,) = problems(["br0", "br2"])
    assert found.endswith("no interface br2, so its clients are not filtered; available interfaces: "
                          "br0, br1, lan1, lo, veth1, veth2, wan0")  # fmt: skip


def test_a_renamed_interface_has_no_number_under_its_former_name():
    before = numbers(["br0", "veth*", "br2"])
    assert before[0] > 0 == before[1]
    subprocess.run(["ip", "link", "set", "br0", "name", "br2"], check=True)
    assert numbers(["br0", "br2"]) == [0, before[0]]
