"""The UDP flows of single clients, from the kernel's table."""

import socket
import subprocess

import pytest
from helpers.netns import linux_from, network_namespace

from dnsproxy.demo.lab import wait_until_local
from dnsproxy.linux import conntrack, flows
from dnsproxy.wire.addresses import from_text, to_text

pytestmark = pytest.mark.kernel

CLIENTS = [*(f"127.0.0.{number}" for number in range(2, 12)), "fd00::2", "fd00::3"]
TRACK = "table inet t { chain c { type filter hook output priority 0; ct state new; }; }"


@pytest.fixture(autouse=True)
def one_flow_of_each_client():
    with network_namespace():
        setup = "link set lo up\naddress add fd00::2 dev lo nodad\naddress add fd00::3 dev lo nodad"
        subprocess.run(["ip", "-batch", "-"], input=setup, text=True, check=True)
        wait_until_local("fd00::2", "fd00::3")
        subprocess.run(["nft", TRACK], check=True)
        for client in CLIENTS:
            with socket.socket(
                socket.AF_INET6 if ":" in client else socket.AF_INET, socket.SOCK_DGRAM
            ) as sock:
                sock.bind((client, 0))
                sock.sendto(b"", ("fd00::2" if ":" in client else "127.0.0.2", 9))
        yield


def listed(clients):
    found = flows.opened_by(socket.IPPROTO_UDP, set(map(from_text, clients)))
    return sorted(to_text(flow.original.source) for flow in found)


@pytest.mark.parametrize("clients", [[], ["127.0.0.2"], ["fd00::2"], ["127.0.0.3", "fd00::3"], CLIENTS[1:]])
def test_the_flows_of_some_clients_are_listed_and_no_others(clients):
    assert listed(clients) == sorted(clients)


def test_the_kernel_hands_over_no_ipv4_flows_of_others(monkeypatch):
    received, dump = [], conntrack.dump

    def recording(*arguments):
        received.extend(dump(*arguments))
        return received

    monkeypatch.setattr(conntrack, "dump", recording)
    assert listed(["127.0.0.3"]) == ["127.0.0.3"]
    assert len(received[:-1]) == (1 if linux_from(5, 8) else 10)
