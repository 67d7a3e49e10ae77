"""Which packets the watching table reports. tests/e2e/test_user_rule_reports.py has it with a daemon."""

import socket
import time
from contextlib import closing, suppress
from itertools import product

import pytest
from helpers.router.firewall_world import SERVER, send_igmp_report, world
from helpers.router.shipped_rules import own_table

from dnsproxy.firewall import rule_lines, watch
from dnsproxy.firewall.maps import WATCHED
from dnsproxy.install import setups
from dnsproxy.linux.netlink import messages
from dnsproxy.nftables import nflog, packing
from dnsproxy.nftables.connection import Connection

pytestmark = pytest.mark.kernel

MARK = 53
ROUTER_ADVERTISEMENT, NEIGHBOUR_SOLICITATION, ECHO_REQUEST = 134, 135, 128


@pytest.fixture(scope="module")
def network():
    yield from world()


@pytest.fixture
def host(network):
    """The router, with a new watching table."""
    network.router.run("nft", "flush", "ruleset")
    chain = watch.chain(MARK)
    requests = [
        packing.new_table(watch.TABLE),
        *(packing.new_map(watch.TABLE, name) for name in WATCHED.values()),
        packing.new_chain(watch.TABLE, watch.CHAIN, chain.hook),
        *packing.new_rules(watch.TABLE, watch.CHAIN, chain),
    ]
    with closing(network.router.call(Connection)) as connection:
        connection.transact(requests)
    return network.router


@pytest.fixture
def new_reports(host):
    """A function that counts the reports since its last call. The kernel makes one before `send` returns."""

    def count():
        found = 0
        with suppress(BlockingIOError):
            while True:
                found += len(list(messages(reports.recv(1 << 16))))
        return found

    with host.call(nflog.listen_to_our_group) as reports:
        yield count


def udp_socket(host, version=4):
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    return host.call(lambda: socket.socket(family, socket.SOCK_DGRAM))


def send_icmpv6(host, kind, number=0):
    with host.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)) as raw:
        raw.sendto(bytes([kind, 0, 0, 0, 0, 0, 0, number]), (SERVER[6], 0))


@pytest.mark.parametrize("version", [4, 6])
def test_each_port_of_a_destination_is_reported_once(host, new_reports, version):
    for port, expected in (7000, 1), (7000, 0), (7001, 1):
        with udp_socket(host, version) as sender:
            sender.sendto(b"hello", (SERVER[version], port))
        assert new_reports() == expected


def test_a_series_of_pings_is_reported_once(host, new_reports):
    for number in range(3):
        send_icmpv6(host, ECHO_REQUEST, number)
    assert new_reports() == 1


def test_neighbour_discovery_is_not_reported(host, new_reports):
    send_icmpv6(host, NEIGHBOUR_SOLICITATION)
    assert new_reports() == 0


def test_joining_a_multicast_group_is_not_reported(host, new_reports):
    """A bridge joins one by itself, soon after it has come up."""
    send_igmp_report(host, "br0")
    assert new_reports() == 0


@pytest.mark.parametrize(("mark", "expected"), [(MARK, 0), (MARK + 1, 1)])
def test_the_queries_of_the_proxy_are_not_reported(host, new_reports, mark, expected):
    with udp_socket(host) as sender:
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        sender.sendto(b"hello", (SERVER[4], 53))
    assert new_reports() == expected


@pytest.mark.parametrize(
    ("version", "source", "target", "expected"), [(4, 68, 67, 0), (6, 546, 547, 0), (4, 7000, 67, 1)]
)
def test_dhcp_is_not_reported(host, new_reports, version, source, target, expected):
    with udp_socket(host, version) as sender:
        sender.bind(("", source))
        sender.sendto(b"hello", (SERVER[version], target))
    assert new_reports() == expected


def test_many_destinations_bring_a_thousand_reports_and_then_a_hundred_a_second(host, new_reports):
    began, reported = time.monotonic(), 0
    with udp_socket(host) as sender:
        for port in range(10_000, 12_000):
            sender.sendto(b"hello", (SERVER[4], port))
            reported += new_reports()
    assert 1_000 <= reported <= 1_001 + 100 * (time.monotonic() - began)


def printed(family):
    output = ["type filter hook output priority 0", 'oifname "lo" accept']
    output += [*rule_lines.exceptions_of_host(family), *rule_lines.judging_by_name([])]
    return f"table {family} mine {{ {rule_lines.chain('output', output)}; }}\n"


RESTRICTING = {
    "the file": setups.fill("dnsproxy-rules.nft", mark=MARK),
    "the guide": own_table(),
    "printed": printed("inet"),
    "printed for two tables": printed("ip") + printed("ip6"),
}


def send_udp(host, version, source, target):
    with udp_socket(host, version) as sender:
        sender.bind(("", source))
        sender.sendto(b"hello", (SERVER[version], target))


@pytest.mark.parametrize("rules", RESTRICTING.values(), ids=RESTRICTING)
def test_the_rules_admit_all_that_the_audit_hides(host, new_reports, rules):
    dhcp_ports = 67, 68, 546, 547
    packets = [(send_udp, *each) for each in product((4, 6), dhcp_ports, dhcp_ports)]
    packets += [(send_icmpv6, kind) for kind in (ECHO_REQUEST, *range(130, 137), 143)]
    packets.append((send_igmp_report, "br0"))
    forget = "; ".join(f"flush set {' '.join(watch.TABLE)} {name}" for name in WATCHED.values())
    hidden = []
    for send, *arguments in packets:
        send(host, *arguments)
        if new_reports():
            host.run("nft", forget)  # A destination is reported only once.
        else:
            hidden.append((send, *arguments))
    assert {(send_udp, 4, 67, 68), (send_icmpv6, ROUTER_ADVERTISEMENT)} <= set(hidden)

    host.run("conntrack", "-F")
    host.run("nft", "-f", "-", stdin=rules)
    for send, *arguments in hidden:
        send(host, *arguments)
        assert new_reports() == 0, arguments  # The rules report all that they refuse.
    with pytest.raises(PermissionError):
        send_udp(host, 4, 7000, 7000)
    assert new_reports() == 1


@pytest.mark.parametrize("rules", RESTRICTING.values(), ids=RESTRICTING)
def test_the_rules_refuse_tcp_with_a_reset(host, rules):
    counting = "chain in { type filter hook input priority 0; iifname lo tcp flags rst counter; }"
    host.run("nft", "-f", "-", stdin=f"{rules}table inet other {{ {counting}; }}")
    with pytest.raises(ConnectionRefusedError):
        host.call(lambda: socket.create_connection((SERVER[4], 7000), timeout=30))
    assert "counter packets 1 " in host.run("nft", "list table inet other").stdout
