"""The kernel's table of connections: real ones through a router with NAT, and thousands at once."""

from __future__ import annotations

import asyncio
import os
import re
import resource
import socket
import struct
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
from helpers.netns import network_namespace
from helpers.patience import PATIENCE, wait_for
from helpers.router.connections import create, delete, entry, flush
from helpers.router.sites import open_connection, site, unprivileged

from dnsproxy.errors import KernelError
from dnsproxy.linux import conntrack
from dnsproxy.linux.netlink import error_number, messages
from dnsproxy.linux.netns import sysctl
from dnsproxy.wire.addresses import from_text as address

pytestmark = pytest.mark.kernel

TRACKING = (
    "table {family} t {{ chain c {{ type filter hook input priority 0; ct state established accept; }}; }}"
)
RULES = """
table inet t {
  set open { type ipv4_addr; elements = { 198.51.100.1, 198.51.100.2 } }
  chain forward {
    type filter hook forward priority 0; policy drop;
    ct state established,related accept
    ip daddr @open accept
    ip6 daddr 2001:db8:1::/64 accept
    iifname "world" ip daddr 10.1.0.5 accept
  }
  chain prerouting {
    type nat hook prerouting priority -100;
    ip daddr 10.96.0.1 dnat to 198.51.100.2
  }
  chain postrouting {
    type nat hook postrouting priority 100;
    oifname "world" masquerade
  }
}
"""
OWNERS = {
    address(text): key
    for text, key in {
        "10.1.0.5": "default/client", "fd00:1::5": "default/client", "10.2.0.5": "default/other",
        "192.0.2.1": "default/host", "192.0.2.53": "default/world",
    }.items()
}  # fmt: skip
CLIENT, OTHER, SERVER = map(address, ("10.1.0.5", "10.2.0.5", "198.51.100.1"))


def inside(source):
    return "x" if source.startswith(b"\x0a\x01") else None


def addresses(*texts):
    return set(map(address, texts))


def read_here(owner=OWNERS.get):
    return asyncio.run(conntrack.read(owner))


# --- Real connections ---


@pytest.fixture(scope="module")
def place():
    with site() as made:
        made.router.run("nft", "-f", "-", stdin=RULES)
        yield made


@pytest.fixture
def net(place):
    """The site with an empty table and a server on every address; its sockets are closed at the end."""
    place.router.call(flush)
    with ExitStack() as stack:
        place.keep = stack.enter_context
        place.listener = stack.enter_context(place.serve())
        yield place


def live(place, key="default/client"):
    """The destinations of an endpoint's live connections, as the router sees them."""
    return place.router.call(read_here).live.get(key, set())


def connect(place, namespace, text):
    return place.keep(open_connection(namespace, text))


@pytest.mark.parametrize("text", ["198.51.100.1", "2001:db8:1::1"])
def test_a_connection_is_live_for_its_endpoint_until_it_is_closed(net, text):
    assert live(net) == set()
    connection = connect(net, net.client, text)
    assert live(net) == addresses(text)
    assert live(net, "default/other") == set()
    connection.close()
    accept_and_close(net.listener)
    wait_for(lambda: live(net) == set(), "a closed connection to count no more")
    assert net.router.call(read_here).entries > 2, "it lingers in TIME_WAIT"


def accept_and_close(listener):
    wait_for(lambda: _accepted(listener), "a connection at the server").close()


def _accepted(listener):
    try:
        accepted, _ = listener.accept()
    except BlockingIOError:
        return None
    accepted.settimeout(PATIENCE)
    return accepted


RESET_AT_CLOSE = (socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")


def finished(place):
    return place.router.call(read_here).finished.get("default/client", set())


def test_a_connection_that_was_reset_is_not_live_but_finished(net):
    connection = connect(net, net.client, "198.51.100.1")
    connection.setsockopt(*RESET_AT_CLOSE)
    connection.close()
    wait_for(lambda: live(net) == set(), "a reset connection to count no more")
    assert finished(net) == addresses("198.51.100.1")


@pytest.mark.parametrize("text", ["198.51.100.1", "2001:db8:1::1"])
def test_an_attempt_that_the_server_has_refused_leaves_no_trace(net, text):
    with pytest.raises(ConnectionRefusedError):
        net.client.call(lambda: socket.create_connection((text, 444), PATIENCE))
    assert live(net) == finished(net) == set()


def test_a_flow_of_datagrams_is_live(net):
    def send():
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"x", ("198.51.100.1", 4433))

    net.client.call(send)
    wait_for(lambda: live(net) == addresses("198.51.100.1"), "a flow of datagrams")


def test_both_what_was_asked_for_and_where_nat_sent_it_are_live(net):
    connect(net, net.client, "10.96.0.1")
    assert live(net) == addresses("10.96.0.1", "198.51.100.2")


def test_two_endpoints_and_the_host_have_their_own(net):
    connect(net, net.client, "198.51.100.1")
    connect(net, net.other, "198.51.100.2")
    connect(net, net.router, "198.51.100.3")
    assert live(net) == addresses("198.51.100.1")
    assert live(net, "default/other") == addresses("198.51.100.2")
    assert live(net, "default/host") == addresses("198.51.100.3")


def test_who_only_accepted_a_connection_keeps_nothing_alive_by_it(net):
    net.keep(net.client.call(lambda: socket.create_server(("10.1.0.5", 443))))
    connect(net, net.world, "10.1.0.5")
    assert live(net, "default/world") == addresses("10.1.0.5")
    assert live(net) == set()


# --- One table ---


@pytest.fixture
def namespace():
    """A network namespace that tracks both families."""
    with network_namespace():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield


@pytest.fixture
def tracking(namespace):
    nft(TRACKING.format(family="inet"))


def nft(text):
    subprocess.run(["nft", "-f", "-"], input=text, text=True, check=True)


def test_a_family_that_no_rule_tracks_is_told(namespace):
    assert read_here().untracked == {4, 16}
    nft(TRACKING.format(family="ip"))
    assert read_here().untracked == {16}
    nft(TRACKING.format(family="ip6"))
    assert read_here().untracked == set()


def test_a_family_that_the_host_does_not_have_is_not_missed(tracking):
    nft("flush ruleset; " + TRACKING.format(family="ip"))
    sysctl("ipv6/conf/lo/disable_ipv6", 1)
    assert read_here().untracked == set()


def test_the_table_is_what_the_kernel_prints(tracking):
    made = {
        (bytes((10, number % 3, 0, 1)), bytes((198, 51, number % 7, number)), protocol)
        for number in range(200)
        for protocol in (6, 17)
    } | {
        (address(f"fd00::{number % 3}"), address(f"2001:db8::{number:x}"), 6) for number in range(200)
    }  # fmt: skip
    create(entry(source, target, protocol=protocol) for source, target, protocol in made)
    found = read_here(lambda source: source.hex())
    printed: dict[str, set[bytes]] = {}
    for line in Path("/proc/thread-self/net/nf_conntrack").read_text().splitlines():
        source, target = re.findall(r"(?:src|dst)=(\S+)", line)[:2]
        printed.setdefault(address(source).hex(), set()).add(address(target))
    assert found.live == printed
    assert found.entries == len(made) + 2  # and what it sends to itself


def test_a_subsystem_that_is_missing_is_named(tracking):
    """What the kernel answers to a request of a subsystem that it does not have."""
    with conntrack.open_socket() as sock:
        sock.send(struct.pack("=IHHIIBBH", 20, 0x7F01, 0x301, 0, 0, 0, 0, 0))
        [answer] = messages(sock.recv(65536))
    with pytest.raises(KernelError, match="modprobe nf_conntrack_netlink"):
        conntrack._check(error_number(answer))


def test_missing_rights_are_named(tracking):
    script = "import asyncio; from dnsproxy.linux import conntrack; asyncio.run(conntrack.read(len))"
    tried = subprocess.run(
        unprivileged(sys.executable, "-c", script), capture_output=True, text=True, check=False,
        env=os.environ | {"PYTHONPATH": str(Path.cwd())},
    )  # fmt: skip
    assert "RightsError" in tried.stderr
    assert "CAP_NET_ADMIN" in tried.stderr


def test_a_connection_in_a_zone_of_its_own_is_seen(tracking):
    create(entry(CLIENT, SERVER, zone=zone, protocol=protocol) for zone in (0, 7) for protocol in (6, 17))
    assert read_here(inside).live == {"x": {SERVER}}


def test_what_stays_is_seen_whatever_comes_and_goes_meanwhile(tracking):
    targets = [bytes((198, 51, number >> 8, number & 255)) for number in range(2000)]
    create(entry(CLIENT, target) for target in targets)

    async def disturb():
        others = [entry(OTHER, target) for target in targets]
        await asyncio.to_thread(create, others)
        await asyncio.to_thread(delete, others)

    async def scene():
        return [
            reading
            for _ in range(2)
            for reading in await asyncio.gather(*(conntrack.read(inside) for _ in range(3)), disturb())
            if reading
        ]

    readings = asyncio.run(scene())
    assert len(readings) == 6
    assert all(reading.whole and reading.live["x"] == set(targets) for reading in readings)


def test_a_pass_lets_the_event_loop_run_after_every_few_connections(tracking):
    """Each pause is a switch that the thread asks for. The kernel counts these, so no time is measured."""
    count = 10_000
    create(entry(CLIENT, bytes((198, 51, number >> 8, number & 255))) for number in range(count))
    asked = []

    def owner(source):
        asked.append(source)
        return inside(source)

    before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    reading = conntrack.read_here(owner, threading.Event())
    pauses = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - before
    assert len(reading.live["x"]) == count
    assert pauses >= count / 100
    assert len(asked) == len(set(asked)) <= 3  # the client, and the pass itself over both loopbacks
