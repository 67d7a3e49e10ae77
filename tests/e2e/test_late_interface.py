"""An inside interface, such as that of a VPN, that is missing at the start, or goes and comes again."""

import socket

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.gateway import OTHER, WWW, ZONES, command
from helpers.router.home import connects
from helpers.router.sites import site

pytestmark = pytest.mark.kernel

LAN = "10.1.0.1:53"
VPN = ["10.8.0.1:53", "[fd00:8::1]:53", "[fe80::1%wg0]:53"]
SERVERS = "10.8.0.1", "fd00:8::1", "fe80::1%router"  # as the peer names them
PEER = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: peer, labels: {app: test}}
spec: {addresses: [10.8.0.5, "fd00:8::5", "fe80::5"]}
"""


@pytest.fixture
def gateway():
    with site() as made:
        made.write(listen=[*VPN, LAN], firewall={"inside": ["client", "wg0"]})
        (made.policies / "peer.yaml").write_text(PEER)
        made.peer = made.lab.namespace("wg0")
        made.nsd(ZONES)
        with made.serve():
            yield made


def plug_in(gateway, *, with_addresses=True):
    own = ["10.8.0.1/24", "fd00:8::1/64", "fe80::1/64"] if with_addresses else []
    gateway.lab.link(gateway.peer, gateway.router, ["10.8.0.5/24", "fd00:8::5/64", "fe80::5/64"], own)
    gateway.peer.batch(["route add default via 10.8.0.1", "route add fe80::1 dev router src fe80::5"])


def answers(namespace, server, *options):
    words = ("dig", f"@{server}", "+short", "+tries=1", f"+time={PATIENCE:.0f}", *options, "www.open.test")
    return namespace.run(*words, check=False).stdout.split() == [WWW]


def wait_until_served(gateway, addresses):
    wait_for(lambda: set(gateway.admin("GET", "/v1/status")["listen"]) == set(addresses), str(addresses))


def assert_only_the_lan_is_served(gateway):
    wait_until_served(gateway, [LAN])
    assert answers(gateway.client, "10.1.0.1")
    assert answers(gateway.client, "198.51.100.53"), "not redirected to the first address, which is missing"
    assert connects(gateway.client, WWW)
    assert not connects(gateway.client, OTHER)
    status = command(gateway, "status", check=False)
    assert status.returncode == 1
    assert all(address in status.stdout for address in VPN)


def assert_all_are_served(gateway):
    wait_until_served(gateway, [*VPN, LAN])
    for server in SERVERS:
        assert answers(gateway.peer, server), server
        assert answers(gateway.peer, server, "+tcp"), server
    assert connects(gateway.peer, WWW)
    assert not connects(gateway.peer, OTHER)
    wait_for(lambda: command(gateway, "status", check=False).returncode == 0, "a sound status")


def take_over(gateway):
    former = gateway.proxy
    gateway.successor(gateway.directory / f"after-{former.pid}.log")
    gateway.await_log("took over")
    assert former.wait(PATIENCE) == 0
    wait_for(lambda: command(gateway, "status", check=False).stdout, "the admin socket")


def test_the_rest_is_served_and_the_interface_whenever_it_is_there(gateway):
    gateway.start()
    for _ in range(2):
        assert_only_the_lan_is_served(gateway)
        plug_in(gateway)
        assert_all_are_served(gateway)
        gateway.router.run("ip", "link", "delete", "wg0")


def test_a_successor_gets_the_late_sockets_and_waits_for_missing_ones(gateway):
    gateway.start()
    take_over(gateway)
    assert_only_the_lan_is_served(gateway)
    plug_in(gateway)
    assert_all_are_served(gateway)
    take_over(gateway)
    assert_all_are_served(gateway)
    gateway.router.run("ip", "link", "delete", "wg0")
    take_over(gateway)
    assert_only_the_lan_is_served(gateway)
    plug_in(gateway)
    assert_all_are_served(gateway)


def test_systemd_is_told_of_addresses_that_come_after_their_interface(gateway, monkeypatch):
    plug_in(gateway, with_addresses=False)
    gateway.router.run("ip", "address", "flush", "dev", "wg0")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.settimeout(PATIENCE)
        manager.bind(str(gateway.directory / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", manager.getsockname())
        gateway.start()
        first = manager.recv(4096).decode()
        assert first.startswith("READY=1")
        assert all(address in first for address in VPN)
        assert_only_the_lan_is_served(gateway)
        gateway.router.address("wg0", "10.8.0.1/24")
        gateway.router.batch(f"address add {address}/64 dev wg0" for address in ("fd00:8::1", "fe80::1"))
        wait_for(lambda: manager.recv(4096) == b"STATUS=enforcing", "a status without problems")
        monkeypatch.delenv("NOTIFY_SOCKET")
        assert_all_are_served(gateway)
