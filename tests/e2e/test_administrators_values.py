"""What the administrator has set outside our tables is the same while the daemon runs, and afterwards."""

import re

import pytest
from helpers.router.home import BY_UPSTREAM, PIHOLE, PROXY, RED, RED6, ask, connects, home, native
from helpers.router.sites import mac_of, open_connection

from dnsproxy.daemon.firewall import gate
from dnsproxy.rules.units import SOURCES

pytestmark = pytest.mark.kernel

POLICY = native("app", "*.good.test:443")
LISTINGS = (
    "ip -d link",
    "ip address",
    "ip -4 route show table all",
    "ip -6 route show table all",
    "ip -4 rule",
    "ip -6 rule",
    "ip neighbour show nud permanent",
    "ip neighbour show proxy",
    "tc qdisc",
    "nft list table inet theirs",
    "grep -rs . /proc/sys/net/ipv4 /proc/sys/net/ipv6 /proc/sys/net/bridge /proc/sys/net/netfilter",
)
MARKING = """table inet theirs {
    chain prerouting { type filter hook prerouting priority -150; meta mark set 0x1234; ct mark set 0x1234; }
}"""

MARKING_FRAMES = """table bridge theirs {
    chain prerouting { type filter hook prerouting priority -300; meta mark set 0x1234; }
    chain postrouting { type filter hook postrouting priority 0; udp dport 53 meta mark != 0x1234 drop; }
}"""


@pytest.fixture
def network():
    with home() as made:
        yield made


def settings_of(router):
    lines = (
        line for command in LISTINGS for line in router.run(*command.split(), check=False).stdout.splitlines()
    )
    # These are the kernel's own counts, timers and random values.
    changing = re.compile("nf_conntrack_count|fastopen_key|_timer|fe80::|nf_log/")
    return [line for line in lines if not changing.search(line)]


def test_links_routes_rules_neighbours_sysctls_and_marks_stay(network):
    router = network.router
    router.run("nft", "-f", "-", stdin=MARKING)
    router.batch(
        [
            f"neighbour replace 10.10.0.11 dev br0 lladdr {mac_of(network.app)} nud permanent",
            f"neighbour replace fd10::11 dev br0 lladdr {mac_of(network.app)} nud permanent",
            "neighbour add proxy 10.10.0.99 dev br0",
            "rule add fwmark 7 table 7",
            "route add blackhole 192.0.2.0/24 table 7",
        ]
    )
    router.sysctl("net.ipv4.conf.all.rp_filter", 2)
    router.sysctl("net.netfilter.nf_conntrack_tcp_timeout_established", 7200)
    before = settings_of(router)
    assert any("7200" in line for line in before)

    with open_connection(network.guest, RED), open_connection(network.guest, RED6):
        network.apply(POLICY)
        assert ask(network.app, "a.good.test", PROXY) == BY_UPSTREAM
        assert connects(network.app, BY_UPSTREAM)
        assert connects(network.guest, RED6)
        network.apply(POLICY + native("guest", RED, f"[{RED6}]:443"))
        assert settings_of(router) == before
        marks = re.findall(r"dport=443 .* mark=(\d+)", router.run("conntrack", "-L").stdout)
        assert len(marks) == 4
        assert set(marks) == {str(0x1234)}

    network.stop()
    network.dnsproxy("firewall", "off", "--config", network.config)
    assert settings_of(router) == before


@pytest.mark.parametrize("is_filtered", [0, 1], ids=["bridged", "with br_netfilter"])
@pytest.mark.parametrize("server", [PIHOLE, "fd10::53"])
def test_a_frame_between_neighbours_leaves_with_the_administrators_mark(network, server, is_filtered):
    for version in "ip", "ip6":
        network.router.sysctl(f"net.bridge.bridge-nf-call-{version}tables", is_filtered)
    network.router.run("nft", "-f", "-", stdin=MARKING_FRAMES)
    network.dnsmasq(network.pihole, PIHOLE, "fd10::53", answer=BY_UPSTREAM)
    network.apply(POLICY)
    assert ask(network.guest, "a.test", server, timeout=2) == BY_UPSTREAM


def test_the_administrators_route_for_the_addresses_of_units_stays(network):
    def routes():
        return network.router.run("ip", "-6", "route", "show", "table", "local", str(SOURCES[6])).stdout

    network.router.batch([f"route add local {SOURCES[6]} dev lo"])
    before = routes()
    for is_present in True, False:
        network.router.call(lambda: gate.route_sources(present=is_present))  # noqa: B023
        assert routes() == before != ""
