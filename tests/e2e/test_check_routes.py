"""Name checks on a bridge, and beside rules that route by marks."""

from __future__ import annotations

import socket
import struct
from pathlib import Path

import pytest
from helpers.engine.tls_hello import server_hello
from helpers.patience import PATIENCE
from helpers.router.checked_site import LOSSY, LOST, enforce, look_up, reported
from helpers.router.checked_site import changing as changing  # noqa: PLC0414 - a fixture
from helpers.router.checked_site import place as place  # noqa: PLC0414 - a fixture
from helpers.router.two_sites import BAD, GOOD, SERVER, SERVER6, curl, hello

from dnsproxy.linux import version

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

SYN, RST, ACK = 2, 4, 16

# --- A bridge ---

ON_BRIDGE = {SERVER: "10.2.0.5", SERVER6: "fd00:2::5"}  # the addresses of `other`
NEIGHBOUR = "02:00:00:00:00:09"


@pytest.fixture(scope="module")
def bridge(place):
    """`other` has IPv6 and a neighbour on its bridge, and no NAT is in the way."""
    if not Path("/proc/sys/net/bridge").exists():
        pytest.skip("this kernel has no br_netfilter")
    place.router.sysctl("net.bridge.bridge-nf-call-ip6tables", 1)
    place.router.run("nft", "flush chain ip nat after")
    place.router.batch(["link add neighbour up master lan type veth peer name far", "link set far up"])
    place.router.address("lan", "fd00:2::1/64")
    place.other.address("router", "fd00:2::5/64")
    place.other.route("default", "fd00:2::1")
    place.world.run("nft", LOSSY.replace("table ip", "table ip6").replace("ip ttl", "ip6 hoplimit"))
    endpoints = place.policies / "endpoints.yaml"
    endpoints.write_text(endpoints.read_text().replace("[10.2.0.5]", '[10.2.0.5, "fd00:2::5"]'))
    place.admin("POST", "/v1/reload")
    look_up(place, GOOD)
    return place


def checksum(data):
    return (-int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF).to_bytes(2)


def ip_packet(source, target, number, acknowledged, data, hops=64):
    """Return a TCP segment between two pairs of a packed address and a port."""
    numbers = number % 2**32, acknowledged % 2**32
    tcp = struct.pack("!HHIIBBH4x", source[1], target[1], *numbers, 80, ACK, 999) + data
    ends = source[0] + target[0]
    tcp = tcp[:16] + checksum(ends + struct.pack("!HH", 6, len(tcp)) + tcp) + tcp[18:]
    if len(source[0]) == 16:
        return struct.pack("!IHBB", 6 << 28, len(tcp), 6, hops) + ends + tcp
    header = struct.pack("!BxH4xBB", 0x45, 20 + len(tcp), hops, 6)
    return header + checksum(header + ends) + ends + tcp


def after_a_forged_answer(place, address, name):
    """Lose an allowed hello, answer it in the name of the server, and replace it by one for `name`."""
    family, protocol = (socket.AF_INET6, 0x86DD) if ":" in address else (socket.AF_INET, 0x0800)
    other = place.other
    frames = other.call(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(protocol)))
    with frames, other.call(lambda: socket.create_connection((address, 443), PATIENCE)) as sock:
        frames.settimeout(PATIENCE)
        client = socket.inet_pton(family, ON_BRIDGE[address]), sock.getsockname()[1]
        server = socket.inet_pton(family, address), 443

        def receive():
            """Return the next segment of the server, and the MAC address that it came from."""
            while True:
                packet, sender = frames.recvfrom(65536)
                tcp = packet[40 if family == socket.AF_INET6 else 20 :]
                if tcp[:4] == struct.pack("!HH", 443, client[1]):
                    return tcp, sender[4]

        def send(mac, packet):
            frames.sendto(packet, ("router", protocol, 0, 0, mac))

        syn_ack, router = next(each for each in iter(receive, None) if each[0][13] & SYN)
        theirs, ours = struct.unpack_from("!II", syn_ack, 4)
        first = hello(GOOD)
        send(router, ip_packet(client, server, ours, theirs + 1, first, LOST))
        assert curl(other, GOOD, address)  # it takes the same way, so the hello has been read by now
        answer = ip_packet(server, client, theirs + 1, ours + len(first), server_hello())
        send(bytes.fromhex(NEIGHBOUR.replace(":", "")), answer)
        assert curl(other, GOOD, address)
        send(router, ip_packet(client, server, ours, theirs + 1, first.replace(GOOD.encode(), name.encode())))
        while name.encode() not in (tcp := receive()[0]):
            if tcp[13] & RST:
                return False
        return True


@pytest.mark.parametrize("address", [SERVER, SERVER6])
def test_a_packet_to_a_neighbour_does_not_count_as_the_answer_of_the_server(bridge, address):
    assert not after_a_forged_answer(bridge, address, BAD)
    with reported(bridge, reason="forged sender"):
        assert after_a_forged_answer(bridge, address, GOOD)


# --- A VPN or a second uplink ---

BY_MARK = """table inet vpn {
    chain choose {
        meta l4proto tcp ct state new ct mark set 1
        ct direction original meta mark set ct mark
    }
    chain clients { type filter hook prerouting priority mangle; jump choose; }
    chain own { type route hook output priority mangle; jump choose; }
    chain nat { type nat hook postrouting priority 99; oifname tunnel masquerade; }
    chain leak { type filter hook postrouting priority 2000; oifname world ct mark & 1 == 1 counter drop; }
}"""


@pytest.fixture(scope="module")
def tunnel(place):
    """The router has a second link to the world, for packets with the mark 1."""
    router, world = place.router, place.world
    router.batch([f"link add tunnel up type veth peer name tunnel netns {world.pid}"])
    world.batch(["link set tunnel up"])
    router.address("tunnel", "203.0.113.1/24", "2001:db8:7::1/64")
    world.address("tunnel", "203.0.113.2/24", "2001:db8:7::2/64")
    for key in "all", "tunnel":
        router.sysctl(f"net.ipv4.conf.{key}.rp_filter", 0)
    for family, gateway in ("-4", "203.0.113.2"), ("-6", "2001:db8:7::2"):
        router.run("ip", family, "route", "add", "default", "via", gateway, "table", "100")
        router.run("ip", family, "rule", "add", "fwmark", "1", "table", "100")


@pytest.fixture
def vpn(changing, tunnel):
    """All TCP goes through the tunnel, and is counted and dropped if it leaves beside it."""
    changing.router.run("nft", "-f", "-", stdin=BY_MARK)
    yield changing
    changing.router.run("nft", "delete table inet vpn")


@pytest.mark.parametrize("mode", ["enforce", "audit"])
@pytest.mark.parametrize("who", ["client", "router"])
def test_checked_connections_stay_on_the_route_for_their_mark(vpn, who, mode):
    if who == "router" and (reason := version.too_old("host")):
        pytest.skip(reason)
    enforce(vpn, mode=mode)
    look_up(vpn, GOOD)
    for address in SERVER, SERVER6:
        for scheme in "https", "http":
            assert curl(getattr(vpn, who), GOOD, address, scheme=scheme)
            assert curl(getattr(vpn, who), BAD, address, scheme=scheme) == (mode == "audit")
    assert "packets 0 " in vpn.router.run("nft", "list chain inet vpn leak").stdout
