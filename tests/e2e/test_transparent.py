"""`firewall.transparent` beside the rules of kube-proxy and of a network plugin (docs/dns-servers.md)."""

import json
import sys
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import pytest
from helpers import needs
from helpers.commands.answers import problems
from helpers.patience import PATIENCE, wait_for
from helpers.router.home import (
    BLUE,
    BLUE6,
    BY_BLUE,
    BY_RED,
    BY_UPSTREAM,
    ENDPOINTS,
    PIHOLE,
    RED,
    RED6,
    SPARE,
    SPARE6,
    ask,
    connects,
    native,
    running,
)
from helpers.router.home import home as make_home

from dnsproxy.linux.netns import inside

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

APP = native("app", "*.good.test:443")
SERVICE, SERVICE6, NEIGHBOUR_SERVICE, OTHER_PORT_SERVICE = (
    "10.96.0.10",
    "fd96::10",
    "10.96.0.11",
    "10.96.0.12",
)
SETTINGS = {
    "firewall": {"inside": ["br0"], "transparent": True},
    "dns": {"servers": [SERVICE, SERVICE6, NEIGHBOUR_SERVICE, OTHER_PORT_SERVICE, BLUE, BLUE6]},
}
SERVICES = f"""
    ip daddr {SERVICE} dnat ip to {RED}; ip6 daddr {SERVICE6} dnat ip6 to {RED6}
    ip daddr {NEIGHBOUR_SERVICE} dnat ip to {PIHOLE}
    ip daddr {OTHER_PORT_SERVICE} meta l4proto {{ udp, tcp }} dnat ip to {RED}:5353
"""
CLUSTER = f"""table inet cluster {{
    chain services {{ {SERVICES} }}
    chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
    chain output {{ type nat hook output priority -100; jump services; }}
}}"""
NETWORK_POLICY = f"""table inet plugin {{
    chain input {{
        type filter hook input priority 0; policy drop
        ct state established accept; meta l4proto ipv6-icmp accept
        ip daddr {{ {RED}, {BLUE}, {SPARE}, {PIHOLE} }} th dport 53 accept
        ip6 daddr {{ {RED6}, {BLUE6}, {SPARE6} }} th dport 53 accept
    }}
    chain output {{ type filter hook output priority 0; ct state invalid,untracked th sport 53 drop; }}
}}"""


@pytest.fixture(scope="module")
def network():
    with make_home() as home:
        home.router.route("fd96::/64", RED6)
        home.router.run("nft", "-f", "-", stdin=CLUSTER)
        home.dnsmasq(home.pihole, PIHOLE, answer=BY_BLUE)
        home.apply(APP, **SETTINGS)
        yield home


@pytest.fixture
def home(network):
    yield network
    network.router.run("nft", "add table inet plugin; delete table inet plugin")
    for server in (RED, BLUE, PIHOLE):
        assert "denied" not in network.asked(server)


def try_to_ask(machine, name, server, **options):
    with suppress(OSError, dns.exception.Timeout):
        return ask(machine, name, server, timeout=0.2, **options)
    return None


@pytest.mark.parametrize("bridge_filter", [0, 1])
def test_queries_pass_a_filter_that_knows_only_their_servers(home, bridge_filter):
    answers = {SERVICE: BY_RED, SERVICE6: BY_RED, BLUE: BY_BLUE, BLUE6: BY_BLUE, NEIGHBOUR_SERVICE: BY_BLUE}
    # A backend that is asked by its own address is not named, and neither is SPARE.
    answers |= dict.fromkeys((RED, RED6, SPARE, SPARE6), BY_UPSTREAM)
    if Path("/proc/sys/net/bridge").exists():
        for tables in ("iptables", "ip6tables"):
            home.router.sysctl(f"net.bridge.bridge-nf-call-{tables}", bridge_filter)
    elif bridge_filter:
        pytest.skip("br_netfilter is not loaded")
    home.router.run("nft", "-f", "-", stdin=NETWORK_POLICY)
    for _, tcp, (server, answer) in product(range(2), (False, True), answers.items()):
        assert ask(home.app, "www.good.test", server, tcp=tcp) == answer, server
        assert ask(home.app, "denied.test", server, tcp=tcp) == "NXDOMAIN"
    assert connects(home.app, BY_RED)
    assert not connects(home.app, "203.0.113.66")
    assert home.admin("POST", "/v1/sets/resync")
    assert not problems(home.admin("GET", "/v1/status"))


def test_conntrack_has_the_flow_that_kube_proxy_expects(home):
    needs.programs("conntrack")
    assert ask(home.app, "www.good.test", SERVICE, source_port=4003) == BY_RED
    flow = home.router.run("conntrack", "-L", "-p", "udp", "--sport", "4003").stdout
    assert f"dst={SERVICE} sport=4003 dport=53" in flow
    assert f"src={RED} dst=10.10.0.11 sport=53 dport=4003" in flow


def test_a_service_with_another_target_port_goes_by_nat_after_its_first_query(home):
    with running(home.dnsmasq(home.world, SPARE, answer=BY_BLUE)):
        rule = f"meta l4proto {{ udp, tcp }} th dport 5353 dnat to {SPARE}:53"
        chain = f"chain prerouting {{ type nat hook prerouting priority -100; {rule}; }}"
        home.world.run("nft", f"table ip ports {{ {chain}; }}")
        assert try_to_ask(home.app, "first.good.test", OTHER_PORT_SERVICE) is None
        for tcp in (False, True):
            assert ask(home.app, "port.good.test", OTHER_PORT_SERVICE, tcp=tcp) == BY_BLUE
            assert ask(home.app, "denied.test", OTHER_PORT_SERVICE, tcp=tcp) == "NXDOMAIN"


def test_the_ports_take_diverted_queries_only(home):
    for port in (338, 339):
        assert try_to_ask(home.app, "denied.test", "10.10.0.1", port=port) is None


def test_the_ports_are_closed_in_a_user_namespace_where_the_setting_has_no_effect(home, tmp_path):
    own_namespaces = "unshare", "--map-root-user", "--net"
    if home.router.run(*own_namespaces, "true", check=False).returncode:
        pytest.skip("this kernel has no user namespaces")
    (tmp_path / "policies").mkdir()
    (tmp_path / "policies" / "endpoints.yaml").write_text(ENDPOINTS)
    settings = {
        "listen": ["127.0.0.1:53"],
        "upstream": {"servers": [BLUE]},
        "firewall": SETTINGS["firewall"],
        "policy": {"directory": "policies"},
        "state": {"directory": None},
        "admin": {"socket": "admin.sock"},
    }
    config, log = tmp_path / "dnsproxy.yaml", tmp_path / "log"
    config.write_text(json.dumps(settings))
    script = 'ip link set lo up; ip link add br0 up type bridge; exec "$0" -m dnsproxy run --config "$1"'
    daemon = home.router.popen(*own_namespaces, "sh", "-ec", script, sys.executable, str(config), log=log)
    with running(daemon):
        wait_for(lambda: "ready" in log.read_text() or daemon.poll() is not None, "the daemon")
        namespace = Path(f"/proc/{daemon.pid}/ns/net")
        send = partial(dns.query.tcp, dns.message.make_query("www.good.test", "A"), "127.0.0.1")
        assert inside(namespace, partial(send, PATIENCE))
        for port in (338, 339):
            with pytest.raises(dns.exception.Timeout):
                inside(namespace, partial(send, 1, port))


def test_beside_ufw_queries_come_by_nat_once_it_allows_port_53(home):
    needs.programs("iptables")
    rules = (
        "-N ufw-user-input",
        "-A INPUT -i br0 -m addrtype ! --dst-type LOCAL -j DROP",
        "-A INPUT -j ufw-user-input",
        "-A INPUT -i br0 -j DROP",
    )
    for rule in rules:
        home.router.run("iptables", *rule.split())
    try:
        (loss,) = wait_for(
            lambda: (
                not try_to_ask(home.app, "www.good.test", BLUE)
                and home.admin("GET", "/v1/status")["lost-queries"]
            ),
            "the loss",
        )
        assert loss["fix"] == "ufw allow in on br0 to any port 53"
        home.router.run("iptables", *["-A", "ufw-user-input", "-p", "udp", "--dport", "53", "-j", "ACCEPT"])
        wait_for(lambda: try_to_ask(home.app, "www.good.test", BLUE), "an answer")
    finally:
        home.router.run("nft", "delete table ip filter")


def test_a_successor_serves_and_nothing_falls_through_when_it_is_dead(home):
    former = home.proxy
    home.successor()
    while former.poll() is None:
        assert ask(home.app, "handover.good.test", SERVICE) == BY_RED
    assert former.wait(PATIENCE) == 0
    assert ask(home.app, "successor.good.test", SERVICE6, tcp=True) == BY_RED
    home.kill()
    for tcp, server in product((False, True), (SERVICE, SERVICE6, RED, BLUE6, NEIGHBOUR_SERVICE)):
        assert try_to_ask(home.app, "denied.test", server, tcp=tcp) is None
    home.apply(APP, **SETTINGS)
