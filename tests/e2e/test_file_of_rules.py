"""The file of rules that `init sets` writes, with real packets. system/test_sets_guide.py has the guide."""

import json
import socket
from pathlib import Path

import dns.message
import pytest
from helpers.guides.sets_guide import RESTRICT, block
from helpers.patience import wait_for
from helpers.router.firewall_world import send_igmp_report
from helpers.router.home import connects
from helpers.router.sites import site

from dnsproxy.install import sets_setup, setups

pytestmark = pytest.mark.kernel

NAME, ADDRESS, SERVER = "updates.example.com", "198.51.100.1", "192.0.2.53"
SERVER6 = "2001:db8:53::53"
RELEASED = Path(__file__).parents[1] / "releases/01cc0189/init.json"
RULES = setups.fill("dnsproxy-rules.nft", mark=53)


@pytest.fixture(params=[[], ["client"]], ids=["alone", "beside init router"])
def host(request):
    """The router is the restricted host."""
    with site() as made:
        listen = ["127.0.0.1:53", "[::1]:53", "10.1.0.1:53"]
        made.write(block(RESTRICT, "yaml"), listen=listen, firewall={"inside": request.param})
        made.world.address("router", "fe80::53/64")
        made.nsd({"example.com": f"* A {ADDRESS}"}, SERVER, SERVER6)
        made.router.run("nft", "-f", "-", stdin=RULES)
        made.start()
        yield made


def look_up(host, name, server, *options):
    asked = host.router.run("dig", f"@{server}", "+short", "+tries=1", "+time=5", *options, name, check=False)
    return [line for line in asked.stdout.splitlines() if not line.startswith(";")]


@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
def test_the_proxy_answers_whichever_server_is_asked(host, transport):
    for server in SERVER, "2001:db8:53::53", "198.51.100.9", "127.0.0.1":
        assert look_up(host, NAME, server, transport) == [ADDRESS], server
        assert look_up(host, "other.example.com", server, transport) == [], server
    assert ADDRESS in host.router.run("nft", "list set inet allowlist allowed4").stdout


def reaches_server(host, server, source_port, mark):
    """Ask for a denied name, for which only the real server has an address."""
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    with host.router.call(lambda: socket.socket(family, socket.SOCK_DGRAM)) as asker:
        asker.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        asker.settimeout(30)
        asker.bind(("", source_port))
        asker.connect((server, 53))
        asker.send(dns.message.make_query("other.example.com", "A").to_wire())
        return bool(dns.message.from_wire(asker.recv(2000)).answer)


def astray(host, first_port):
    """Count the queries that go the wrong way if a program and the proxy take turns on one source port."""
    wrong = 0
    for server in SERVER, SERVER6:
        for port, marks in enumerate([(0, 53, 0), (53, 0, 53)], first_port):
            wrong += sum(reaches_server(host, server, port, mark) != bool(mark) for mark in marks)
    return wrong


def test_the_next_user_of_a_source_port_does_not_inherit_its_way(host):
    assert astray(host, 20_000) == 0

    # The rules of 0.7.0 had no zone of their own for the proxy.
    released = json.loads(RELEASED.read_text())["sets"][sets_setup.RULES]
    host.router.run("nft", "-f", "-", stdin=released)
    assert astray(host, 21_000) == 4


def test_no_lookup_fails_when_the_rules_are_removed_beside_a_stateful_firewall(host):
    """The ports of the proxy's sockets then clash with their own entries in the zone."""
    stateful = "chain input { type filter hook input priority 0; ct state established accept; }"
    host.router.run("nft", f"table inet other {{ {stateful}; }}")

    def answered(prefix):
        first, *others = (f"{prefix}{number}.cdn.example.com" for number in range(20))
        return look_up(host, first, "127.0.0.1", *others).count(ADDRESS)

    assert answered("before") == 20
    host.router.run(
        "nft", "delete chain inet allowlist dns_from_proxy; delete chain inet allowlist dns_to_proxy"
    )
    assert answered("after") == 20


def test_a_query_for_a_link_local_server_fails_at_once(host):
    host.router.route("default", "2001:db8:53::53")
    asked = host.router.run("dig", "@fe80::53%world", "+tries=1", "+time=5", NAME, check=False)
    assert (asked.returncode, "timed out" in asked.stdout) == (9, False)


def test_an_exempt_server_and_one_on_this_machine_get_their_queries(host):
    options = (
        "--no-daemon",
        "--conf-file=/dev/null",
        "--no-resolv",
        "--bind-interfaces",
        "--except-interface=lo",
    )
    host.router.popen("dnsmasq", *options, "--listen-address=10.2.0.1", "--address=/local.test/10.9.9.9")
    exempt = RULES.replace("# ip daddr 192.168.1.53 ", f"ip daddr {SERVER} ")
    host.router.run(
        "nft", "-f", "-", stdin=exempt.replace("# ip daddr 192.168.1.0/24 ", f"ip daddr {SERVER} ")
    )
    assert look_up(host, "other.example.com", SERVER) == [ADDRESS]
    wait_for(lambda: look_up(host, "a.local.test", "10.2.0.1") == ["10.9.9.9"], "the answer of dnsmasq")


def test_other_translated_connections_stay_closed(host):
    other_nat = "chain out { type nat hook output priority -100; tcp dport 443 dnat to 198.51.100.2; }"
    host.router.run("nft", f"table ip other {{ {other_nat}; }}")
    with host.serve():
        assert not connects(host.router, "198.51.100.3")


def test_the_host_stays_in_its_multicast_groups(host):
    counting = "chain out { type filter hook postrouting priority 0; meta l4proto igmp counter; }"
    host.router.run("nft", f"table ip other {{ {counting}; }}")
    send_igmp_report(host.router, "world")
    assert "counter packets 0 " not in host.router.run("nft", "list table ip other").stdout
