"""The rules for pods and containers with real packets, while no daemon follows what happens."""

import asyncio
import re
import socket
import subprocess
from contextlib import contextmanager
from ipaddress import ip_network

import pytest
from helpers.netns import entered, network_namespace

from dnsproxy.errors import Problem
from dnsproxy.firewall import assembly
from dnsproxy.firewall.settings import Settings
from dnsproxy.linux import veths
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, ManagedInterface, OtherPorts, built_in_host
from dnsproxy.rules.groups import Group, Kind, socket_key
from dnsproxy.rules.peers import Access, Peers, Rule
from dnsproxy.rules.policy import Policy
from dnsproxy.rules.ports import EVERY_PORT
from dnsproxy.rules.snapshot import InForce
from dnsproxy.rules.statements import Statement

pytestmark = pytest.mark.kernel

NODE, POD = "10.0.0.1", "10.0.0.2"


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


@contextmanager
def pod(bridged):
    """Yield the namespace of a pod. Each has the same address, MAC address and name of its link."""
    command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        ip(f"link add pod0 up type veth peer eth0 address 02:00:00:00:00:02 netns {process.pid}")
        ip("link set pod0 master pods" if bridged else f"address add {NODE}/24 dev pod0")
        with entered(path := f"/proc/{process.pid}/ns/net"):
            ip("link set eth0 up", f"address add {POD}/24 dev eth0")
        yield path
        ip("link delete pod0")


async def enforce(hold, others=None, beside=(), has_link=True):
    """Let the present pod connect to port 80 of the node, and to the world."""
    (link,) = veths.scan()
    assert link.addresses == {socket.inet_aton(POD)}
    http = Group("http", "", Kind.SOCKETS, frozenset([socket_key(socket.inet_aton(NODE), 6, 80)]))
    nodes = Group("nodes", "", members=frozenset([socket.inet_aton(NODE)]))
    peers = Peers(
        networks=((ip_network("0.0.0.0/0"), ()),), entities=("world",), groups=(http,), cluster=(nodes,)
    )
    statement = Statement(
        Problem("", 0, 0, "", ""),
        "default",
        False,
        (),
        opened=[Access(Rule("", "", "", "", 0, False), EVERY_PORT, peers)],
    )
    table = EndpointTable(
        [
            Endpoint(
                "default",
                "pod",
                {},
                (ip_network(POD),),
                managed=True,
                links=(link.number,) if has_link else (),
            ),
            *beside,
        ],
        built_in_host(),
    )
    force = InForce(
        Policy([statement], table, "default"),
        table,
        interfaces=(ManagedInterface("pod*", hold, between_ports=True, via=(NODE,), others=others),),
        peers={group: group.members for group in (http, nodes)},
    )
    sets, wanted = NftSets(), assembly.wanted(force, Settings())
    firewall = NftFirewall(sets, wanted.table)
    await firewall.enforce(wanted)
    assert await firewall.check(wanted) == []
    await sets.close()


def connect(namespace, port, timeout=30):
    with entered(namespace):
        try:
            socket.create_connection((NODE, port), timeout).close()
        except TimeoutError:
            return "dropped"
        except OSError:
            return "refused"
    return "passes"


@pytest.mark.parametrize("bridged", [False, True])
@pytest.mark.parametrize("hold", [True, False])
def test_the_next_owner_of_an_address_is_unknown(bridged, hold):
    with network_namespace(), socket.create_server(("", 80)), socket.create_server(("", 81)):
        if bridged:
            ip("link add pods up type bridge", f"address add {NODE}/24 dev pods")
        with pod(bridged) as first:
            asyncio.run(enforce(hold))
            assert (connect(first, 80), connect(first, 81)) == ("passes", "refused")
        with pod(bridged) as second:
            assert connect(second, 80, 1.2) == "dropped" if hold else connect(second, 81) == "passes"


@pytest.mark.parametrize(("bridged", "has_link"), [(False, True), (True, True), (True, False)])
@pytest.mark.parametrize(("file", "result"), [("machine", "refused"), ("", "passes")])
def test_only_a_document_takes_a_pod_by_its_mac_address(bridged, has_link, file, result):
    machine = Endpoint("free", "machine", {}, (), macs=(bytes.fromhex("020000000002"),), short_file=file)
    with network_namespace(), socket.create_server(("", 80)), socket.create_server(("", 81)):
        if bridged:
            ip("link add pods up type bridge", f"address add {NODE}/24 dev pods")
        with pod(bridged) as namespace:
            asyncio.run(enforce(hold=True, beside=[machine], has_link=has_link))
            assert (connect(namespace, 80), connect(namespace, 81)) == ("passes", result)


def test_the_rules_for_an_engine_can_be_saved_and_loaded():
    def listed():
        return subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True, check=True).stdout

    with network_namespace():
        ip("link add pods up type bridge", f"address add {NODE}/24 dev pods")
        with pod(bridged=True):
            asyncio.run(enforce(hold=True, others=OtherPorts(frozenset([socket.if_nametoindex("pods")]))))
            saved = re.sub(r"(?m)^\tflags.*", "", listed())  # an older nft cannot name the flags of the table
            subprocess.run(["nft", "-f", "-"], input=f"flush ruleset\n{saved}", text=True, check=True)
            assert 'elements = { "pods" }' in listed()
