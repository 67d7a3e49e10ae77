"""What the daemon says about the user's rules in the less common cases, and what its fixes open and close.

No packet is sent here. tests/e2e/test_own_rules.py compares such verdicts with real packets.
"""

import asyncio
import re
import subprocess
from collections import defaultdict
from ipaddress import ip_address
from socket import IPPROTO_ICMP, IPPROTO_TCP, IPPROTO_UDP
from unittest.mock import patch

import pytest
from helpers import needs
from helpers.commands.admin_world import World
from helpers.netns import network_namespace
from helpers.router import own_rulesets
from helpers.router.home import document
from helpers.router.own_rulesets import (
    BASICS,
    BOTH,
    CLOSED,
    DOCKER,
    FIREWALLD,
    NO_DNS,
    OPEN,
    QUERIES,
    SETS,
    UPSTREAM,
    lines_for_file,
    nft,
)

from dnsproxy import config
from dnsproxy.explain.own_rules import inspection, questions, resolver
from dnsproxy.explain.own_rules.report import Answer, Report
from dnsproxy.linux import rtnetlink
from dnsproxy.rules.compiled import Destination, Flow
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.util.folding import folded

pytestmark = pytest.mark.kernel

ALLOWED, ALLOWED6 = "198.51.100.10", "2001:db8:1::10"
STRANGER, STRANGER6 = "198.51.100.77", "2001:db8:1::77"
HTTPS, SSH, PING = (IPPROTO_TCP, 443), (IPPROTO_TCP, 22), (IPPROTO_ICMP, 8)
ROUTER = """
ip -batch - <<'END'
link add world type veth peer name client
link set lo up
link set world up
link set client up
address add 192.0.2.1/24 dev world
address add 2001:db8:53::1/64 dev world nodad
address add 10.1.0.1/24 dev client
address add fd00:1::1/64 dev client nodad
route add default via 192.0.2.53
route add default via 2001:db8:53::53
END
"""
FORWARDING = "echo {0} >/proc/sys/net/ipv4/ip_forward; echo {0} >/proc/sys/net/ipv6/conf/all/forwarding"
CLIENTS = {
    "device": {"addresses": ["10.1.0.5", "fd00:1::5"]},
    "neighbour": {"addresses": ["10.1.0.6", "fd00:1::6"], "macs": ["02:00:00:00:00:06"]},
    "network": {"addresses": ["10.1.0.128/25", "fd00:1::100/120"]},
    "upstairs": {"addresses": ["192.0.2.7"]},  # on the link of the next router
    "everybody": {"addresses": ["0.0.0.0/0"]},
}
FILL = nft(f"""add element inet filter allowed4 {{ {ALLOWED} }}
    add element inet filter allowed6 {{ {ALLOWED6} }}""")


def by_hand(rules, *arguments, **named):
    """Return a table that accepts replies and loopback, so that the first packets decide."""
    return own_rulesets.by_hand(f"{BASICS}; {rules}", *arguments, **named)


RIGHT = by_hand(f"{QUERIES}; {SETS}")
OPEN_TO_ALL = by_hand(SETS, "accept")
NO_QUERIES = by_hand(SETS)


def second_table(rules=QUERIES, hook="output", kind="filter", policy="drop"):
    return nft(f"""table inet main {{
        chain base {{ type {kind} hook {hook} priority 10; policy {policy}; {BASICS}; {rules}; }}
    }}""")


REDIRECT = second_table("udp dport 53 redirect", kind="nat", policy="accept")


def run(script):
    subprocess.run(["sh", "-ec", script], check=True)


class Router(World):
    """A daemon without a firewall, whose policy puts the addresses of one endpoint into the user's sets."""

    def __init__(self, script, who="host", settings="", **spec):
        run(script)
        self.who = who
        labels = {"reserved:host": ""} if who == "host" else {"app": who}
        spec = {"allow": ["www.example.com"], "set": list(BOTH)} | spec
        endpoints = "".join(document("Endpoint", name, **client) for name, client in CLIENTS.items())
        super().__init__(
            endpoints + document("EgressPolicy", "p", endpointSelector={"matchLabels": labels}, **spec)
        )
        self.state.surroundings.has_kernel = True
        self.state.settings = config.read(settings, "dnsproxy.yaml")

    def report(self):
        return asyncio.run(questions.about_everything(self.state))

    def fault(self):
        (fault,) = self.report().faults
        return fault

    def answer(self, address, port=HTTPS, who=None, *, local=False):
        flow = Flow(Destination(ip_address(address).packed, port), local=local)
        return asyncio.run(questions.about_connection(self.state, self.endpoint(who or self.who), flow))

    def reached(self, port=HTTPS, who=None):
        """Return those of the four addresses that the rules accept."""
        addresses = ALLOWED, ALLOWED6, STRANGER, STRANGER6
        return [address for address in addresses if self.answer(address, port, who).passes]


@pytest.fixture(autouse=True)
def _network():
    needs.programs("ip", "nft")
    with network_namespace():
        run(ROUTER + FORWARDING.format(1))
        yield


def listing():
    return subprocess.check_output(["nft", "list", "ruleset"], text=True)


def as_printed(fix):
    """Return what `status` prints for the shell, and below that for the user's file."""
    with patch("dnsproxy.util.folding.LONGEST_WHOLE", 0):  # A short fix then tests the breaks too.
        lines = folded(fix)
    assert max(map(len, lines)) <= 200, lines
    for_shell, _, for_file = "\n".join(" " * 14 + line if line else "" for line in lines).partition("\n\n")
    return for_shell, for_file


def paste(fix):
    run(as_printed(fix)[0])


def add_lines(fix):
    """Paste a fix, which must change nothing, and add the lines that it has for the user's file."""
    before = listing()
    paste(fix)
    assert listing() == before
    table = lines_for_file(fix).partition("\n")[0]
    run(nft(f"{table}\n{as_printed(fix)[1]}\n}}\n" if table else ""))


def follow(get_fix):
    """Do what has to come first, and paste the fix. Tell whether anything had to come first."""
    is_withheld = "an opening is safe only after" in get_fix()
    if is_withheld:
        add_lines(get_fix())
    paste(get_fix())
    return is_withheld


# -- rules that let too much pass


@pytest.mark.parametrize(
    ("script", "words"),
    [
        (OPEN_TO_ALL, "any address: no rule in the chain inet filter output refuses it"),
        (by_hand(f"{QUERIES}; {SETS}; accept"), "in the chain inet filter output lets it pass"),
        (by_hand(SETS, hook="forward"), "any address: no chain at the output hook checks that"),
        (by_hand(SETS, "accept").replace("type filter", "type nat"), "any address: no chain at the output"),
        (by_hand(f"{SETS}; meta l4proto tcp reject", "accept"), "any address over UDP: "),
        (by_hand(f"{QUERIES}; {SETS}; meta nfproto ipv4 reject", "accept"), "any address over IPv6: "),
    ],
)
def test_an_open_host_is_told_the_culprit_and_closed_by_the_lines_for_its_file(script, words):
    router = Router(script + FILL)
    fault = router.fault()
    assert fault.code == OPEN
    assert words in fault.message
    add_lines(fault.fix)
    assert router.report().summary() == "your firewall rules restrict default/host"
    assert router.reached() == [ALLOWED, ALLOWED6]


@pytest.mark.parametrize("who", ["device", "neighbour", "network"])
@pytest.mark.parametrize(
    ("rules", "policy"), [(SETS, "accept"), (f'{SETS}; iifname "client" accept', "drop")]
)
def test_the_fix_for_an_open_client_leaves_the_other_clients_alone(who, rules, policy):
    router = Router(by_hand(rules, policy, "forward") + FILL, who)
    add_lines(router.fault().fix)
    assert router.reached() == [ALLOWED, ALLOWED6]
    assert "reject with tcp reset" in listing()
    assert "tcp flags" not in listing(), "only the host keeps its older connections"
    assert ("ether saddr" in listing()) == (who == "neighbour")
    if who != "neighbour":
        assert router.reached(who="neighbour") == [ALLOWED, ALLOWED6, STRANGER, STRANGER6]


@pytest.mark.parametrize("family", ["inet", "ip"])
def test_an_ip_version_without_a_set_is_closed_and_the_other_one_stays_open(family):
    script = nft(f"""table {family} four {{
        set allowed {{ type ipv4_addr; elements = {{ {ALLOWED} }}; }}
        chain output {{
            type filter hook output priority 0; oif lo accept; {QUERIES}; ip daddr != @allowed reject
        }}
    }}""")
    router = Router(script, set=[f"4#{family}#four#allowed"])
    add_lines(router.fault().fix)
    assert router.reached() == [ALLOWED]


@pytest.mark.parametrize(
    ("policy", "code", "ending"),
    [("accept", OPEN, "so it can reach any address"), ("drop", CLOSED, "output refuses their addresses")],
)
def test_sets_that_no_rule_uses_get_no_command(policy, code, ending):
    fault = Router(by_hand(QUERIES, policy)).fault()
    assert (fault.code, fault.message.endswith(ending), "nft " in fault.fix) == (code, True, False)


# -- rules that refuse what is allowed


@pytest.mark.parametrize(
    ("rules", "words"),
    [
        (f"reject; {SETS}", "refuses the addresses in"),
        (f"meta nfproto ipv6 reject; {SETS}", "refuses the IPv6 addresses in"),
        (SETS.replace("accept", "udp dport 53 accept"), "refuses the addresses in"),
        (f"tcp dport 22 accept; reject; {SETS}", "refuses the addresses in"),
    ],
)
def test_refused_sets_are_opened_on_every_port(rules, words):
    router = Router(by_hand(f"{QUERIES}; {rules}") + FILL)
    fault = router.fault()
    assert fault.code == CLOSED
    assert words in fault.message
    paste(fault.fix)
    assert router.reached((IPPROTO_UDP, 123)) == [ALLOWED, ALLOWED6]


@pytest.mark.parametrize("port", [HTTPS, PING])
def test_the_fix_for_one_connection_opens_only_its_port(port):
    router = Router(by_hand(f"{QUERIES}; ip daddr @allowed4 tcp dport 5432 accept") + FILL)
    assert router.answer(ALLOWED, None).port == (IPPROTO_TCP, 5432)
    run(router.answer(ALLOWED, port).fix)
    assert (router.reached(port), router.reached(SSH)) == ([ALLOWED], [])


def test_the_fix_for_an_address_outside_the_sets_opens_only_that_address():
    router = Router(RIGHT)
    run(router.answer(STRANGER).fix)
    assert (router.reached(), router.reached(SSH)) == ([STRANGER], [])


def test_a_set_with_ports_is_looked_up_with_the_port():
    router = Router("", allow=["www.example.com:443/TCP"])
    own_sets = router.plan.places["default/host"].sets.values()
    (spec,) = (each for each in own_sets if each.ports and each.version == 4)
    script = nft(f"""table {spec.family} {spec.table} {{
        set {spec.name} {{
            type ipv4_addr . inet_proto . inet_service; elements = {{ {ALLOWED} . tcp . 443 }}
        }}
        chain output {{
            type filter hook output priority 0; reject; ip daddr . meta l4proto . th dport @{spec.name} accept
        }}
    }}""")
    run(script)
    fix = router.answer(ALLOWED).fix
    assert f"@{spec.name}" in fix
    run(fix)
    assert (router.reached(), router.reached(SSH)) == ([ALLOWED], [])


@pytest.mark.parametrize("script", [RIGHT, OPEN_TO_ALL], ids=["closed", "open"])
def test_a_second_firewall_is_opened_only_behind_the_check_of_the_sets(script):
    router = Router(script + FILL + second_table())
    assert "repeat" not in router.answer(ALLOWED).fix
    assert follow(lambda: router.fault().fix) == (script != RIGHT)
    assert router.reached() == [ALLOWED, ALLOWED6]


@pytest.mark.parametrize(
    "rule",
    [
        "tcp dport { 80, 443 }",
        "meta l4proto udp",
        "meta skuid != 1000",
        "meta nfproto ipv6",
        "limit rate 1/day",
    ],
)
def test_a_second_firewall_stays_closed_while_the_table_with_the_sets_may_accept_others(rule):
    router = Router(by_hand(f"{QUERIES}; {SETS}; {rule} accept") + FILL + second_table())
    assert follow(lambda: router.fault().fix)
    assert router.reached() == [ALLOWED, ALLOWED6]


@pytest.mark.parametrize(("who", "hook"), [("host", "output"), ("network", "forward")])
@pytest.mark.parametrize("address", [ALLOWED, ALLOWED6])
@pytest.mark.parametrize("policy", ["accept", "drop"])
def test_a_fix_for_one_ip_version_opens_no_stranger_of_the_other(who, hook, address, policy):
    router = Router(by_hand(f"{QUERIES}; {SETS}", policy, hook) + FILL + second_table(hook=hook), who)
    assert follow(lambda: router.answer(address).fix) == (policy == "accept")
    # The rule for a network has its addresses, and so is for one IP version. That for the host has a port.
    assert router.reached() == ([ALLOWED, ALLOWED6] if who == "host" else [address])


@pytest.mark.parametrize("policy", ["accept", "drop"])
def test_an_ip_version_without_a_set_stays_closed_when_a_second_firewall_is_opened(policy):
    script = by_hand(f"{QUERIES}; ip daddr @allowed4 accept", policy) + FILL + second_table()
    router = Router(script, set=[BOTH[0]])
    assert follow(lambda: router.fault().fix) == (policy == "accept")
    assert router.reached() == [ALLOWED]


def table_of_version(version, name, hook):
    ip = "ip" if version == 4 else "ip6"
    return nft(f"""table {ip} {name} {{
        set allowed {{ type ipv{version}_addr; elements = {{ {ALLOWED if version == 4 else ALLOWED6} }}; }}
        chain base {{
            type filter hook {hook} priority 0; policy drop
            ct state established accept; oif lo accept; {QUERIES}; {ip} daddr @allowed accept
        }}
    }}""")


@pytest.mark.parametrize(("who", "hook"), [("host", "output"), ("network", "forward")])
@pytest.mark.parametrize("table", ["filter", "four"], ids=["twins", "separate"])
def test_a_table_for_one_ip_version_is_not_opened_for_a_policy_that_misspells_it(who, hook, table):
    script = table_of_version(4, table, hook) + table_of_version(6, "filter", hook)
    router = Router(script, who, set=["ip#fliter#allowed", "ip6#filter#allowed"])
    assert "ip fliter allowed" in router.fault().fix
    paste(router.fault().fix)
    assert router.reached() == [ALLOWED, ALLOWED6]


@pytest.mark.parametrize(("who", "hook"), [("host", "output"), ("network", "forward")])
@pytest.mark.parametrize("end", ["accept", "drop"], ids=["only marks", "refuses others"])
def test_the_table_with_the_set_of_one_ip_version_is_not_opened_for_the_other(who, hook, end):
    other = nft(f"""table ip other {{
        set four {{ type ipv4_addr; elements = {{ {ALLOWED} }}; }}
        chain base {{
            type filter hook {hook} priority 5; policy {end}
            ct state established accept; oif lo accept; {QUERIES}; ip daddr @four accept
        }}
    }}""")
    script = by_hand(f"{QUERIES}; ip6 daddr @allowed6 accept", hook=hook) + FILL + other
    router = Router(script, who, set=["ip#other#four", BOTH[1]])
    run(f"{router.fault().fix}\n{router.answer(ALLOWED).fix}")
    assert not {STRANGER, STRANGER6} & set(router.reached())


def test_the_sets_of_the_other_ip_version_stay_open_if_no_rule_accepts_them():
    router = Router(by_hand(SETS.replace("accept", "counter"), "accept") + FILL + second_table())
    follow(lambda: router.answer(ALLOWED).fix)
    assert router.reached() == [ALLOWED, ALLOWED6]


@pytest.mark.parametrize("who", ["device", "network"])
def test_a_second_firewall_is_opened_for_one_port_of_the_endpoint_and_not_for_its_neighbours(who):
    router = Router(by_hand(SETS, hook="forward") + FILL + second_table(hook="forward"), who)
    fix = router.fault().fix
    assert "opens only port 443" in fix
    run(fix)
    assert router.reached() == [ALLOWED, ALLOWED6]
    assert router.reached(SSH) == router.reached(who="neighbour") == []


def pretend_neighbour(monkeypatch, address):
    """Let every endpoint's MAC address have an IP address."""
    packed = ip_address(address).packed
    monkeypatch.setattr(EndpointTable, "neighbours_by_key", lambda *_: defaultdict(lambda: [packed]))


def test_a_fix_for_everybody_over_ipv4_opens_nothing_over_ipv6(monkeypatch):
    router = Router(by_hand(SETS, "accept", "forward") + FILL + second_table(hook="forward"), "everybody")
    pretend_neighbour(monkeypatch, "10.1.0.9")
    follow(lambda: router.answer(ALLOWED).fix)
    assert router.reached() == [ALLOWED]
    assert router.reached(SSH) == []
    assert not {ALLOWED6, STRANGER6} & set(router.reached(who="device"))


def test_firewalld_is_not_told_to_forward_from_every_address(monkeypatch):
    script = by_hand(SETS, hook="forward") + FILL + FIREWALLD.replace('"client"', '"other"')
    router = Router(script, "everybody")
    pretend_neighbour(monkeypatch, "10.1.0.9")
    fix = router.answer(ALLOWED, port=None).fix
    assert "firewall-cmd --list-all-policies" in fix
    assert "repeat" not in fix


@pytest.mark.parametrize(("client", "source"), [("10.1.0.9", "10.1.0.0/24"), ("10.2.0.9", "10.2.0.9")])
def test_firewalld_admits_everybody_only_to_the_address_that_was_asked_for(monkeypatch, client, source):
    refusing = nft("table inet firewalld { chain input { type filter hook input priority 10; reject; }; }")
    router = Router("ip route add 10.2.0.0/24 via 10.1.0.2\n" + refusing, "everybody")
    pretend_neighbour(monkeypatch, client)
    fix = router.answer("10.1.0.1", SSH, local=True).fix
    assert f"source address={source} destination address=10.1.0.1 port port=22" in fix
    assert fix.count("--add-rich-rule") == 1


def test_repeating_a_fix_for_another_port_opens_no_stranger():
    router = Router(by_hand(f"{SETS}; tcp dport {{ 80, 443 }} reject", "accept") + FILL + second_table())
    add_lines(router.fault().fix)
    fix = router.fault().fix
    run(fix)
    run(fix.replace("dport 443", "dport 22"))
    assert router.reached() == router.reached(SSH) == [ALLOWED, ALLOWED6]


@pytest.mark.parametrize(("who", "hook"), [("host", "output"), ("device", "forward")])
@pytest.mark.parametrize("rule", ["udp dport 10000-30000 accept", "tcp dport 1024-65535 accept"])
def test_a_range_of_ports_that_the_user_has_opened_stays_open(who, hook, rule):
    router = Router(by_hand(f"{QUERIES}; {rule}; {SETS}", hook=hook) + FILL + second_table(hook=hook), who)
    assert "inet filter" not in router.fault().fix


@pytest.mark.parametrize(("client", "network"), [("10.1.0.70", "10.1.0.64/28"), ("10.2.0.9", "10.2.0.0/24")])
def test_each_network_of_an_endpoint_is_opened_on_its_link_and_only_for_the_sets(
    monkeypatch, client, network
):
    run("ip link add upper up type veth peer name lower; ip address add 10.2.0.1/24 dev upper")
    monkeypatch.setitem(CLIENTS, "two", {"addresses": ["10.1.0.32/28", network]})
    checking_one = by_hand(f"{SETS}; ip saddr 10.1.0.32/28 reject", "accept", "forward")
    router = Router(checking_one + FILL + second_table(hook="forward"), "two")
    assert follow(lambda: router.fault().fix)
    monkeypatch.setitem(CLIENTS, "two", {"addresses": [client]})
    assert Router("", "two").reached() == [ALLOWED]


def test_a_network_without_a_route_is_not_opened_on_the_uplink(monkeypatch):
    monkeypatch.setitem(CLIENTS, "two", {"addresses": ["10.1.0.32/28", "10.8.0.0/24"]})
    fix = Router(second_table(hook="input"), "two").answer("10.1.0.1", SSH, local=True).fix
    assert 'iifname "client"' in fix
    assert "world" not in fix


def test_an_exception_for_a_user_does_not_keep_a_second_firewall_closed():
    router = Router(by_hand(f"{QUERIES}; meta skuid 123 accept; {SETS}") + FILL + second_table())
    assert not follow(lambda: router.fault().fix)


@pytest.mark.parametrize(("interface", "is_opened"), [("wg0", False), ("tun*", False), ("client", True)])
def test_the_kill_switch_of_a_vpn_is_not_opened(interface, is_opened):
    router = Router(RIGHT + FILL + second_table(f'meta nfproto ipv4 oifname "{interface}" accept'))
    for fault in router.report().faults:
        paste(fault.fix)
    assert bool(router.report().upstream) != is_opened
    assert bool(router.reached()) == is_opened


@pytest.mark.parametrize(
    "rules",
    [
        'oifname { "wg0", "wg1" } accept; reject',
        'oifname vmap { "wg0" : accept }; reject',
        'iifname . oifname { "client" . "wg0" } accept; reject',
        'iifname "client" oifname "world" reject',
    ],
)
def test_other_forms_of_a_kill_switch_are_not_opened(rules):
    switch = second_table(rules, "forward", policy="accept")
    router = Router(by_hand(SETS, hook="forward") + FILL + switch, "device")
    before = listing()
    run(f"{router.fault().fix}\n{router.answer(ALLOWED).fix}")
    assert listing() == before


@pytest.mark.parametrize("kind", ["wireguard", "tun"], ids=["WireGuard", "OpenVPN"])
def test_a_kill_switch_is_not_opened_while_its_tunnel_only_lacks_a_route(monkeypatch, kind):
    # Not every kernel has these kinds of interface.
    links = [*rtnetlink.links(), rtnetlink.Link("vpn0", 99, kind=kind)]
    run("ip link add vpn0 type veth peer name far")
    monkeypatch.setattr(rtnetlink, "links", lambda: links)
    switch = second_table("oif vpn0 accept", "forward")
    assert "is a tunnel down?" in Router(by_hand(SETS, hook="forward") + switch, "device").fault().fix


@pytest.mark.parametrize(
    ("who", "listen", "lacks_listener"),
    [
        ("device", "127.0.0.1:53", True),
        ("device", "0.0.0.0:53", False),
        ("device", "10.1.0.1:5353", False),  # NAT may lead there.
        ("host", "127.0.0.1:53", False),
    ],
)
def test_a_client_cannot_ask_a_proxy_that_listens_only_on_loopback(who, listen, lacks_listener):
    report = Router(by_hand(SETS, hook="forward"), who, f"listen: [{listen}]").report()
    assert report.endpoints[f"default/{who}"].lacks_listener == lacks_listener


def test_dns_is_never_opened_on_the_uplink():
    tunnel = """ip link add tunnel up type veth peer name far; ip link set far up
        ip route add default dev tunnel table 100; ip rule add from 192.0.2.7 table 100\n"""
    script = tunnel + by_hand(SETS, hook="forward") + second_table(hook="input")
    fault = Router(script, "upstairs", "listen: [0.0.0.0:53]").fault()
    before = listing()
    paste(fault.fix)
    assert (fault.code, listing()) == (NO_DNS, before)
    assert "world is the uplink" in fault.fix


@pytest.mark.parametrize("family", ["inet", "ip"])
def test_capital_letters_do_not_make_a_chain_one_of_iptables(family):
    chain = "chain OUTPUT { type filter hook output priority 5; ct state new oif world counter drop; }"
    router = Router(nft(f"table {family} filter {{ {chain}; }}"), mode="sets")
    assert router.fault().fix.startswith("nft ")
    paste(router.fault().fix)
    assert router.report().faults == []


def test_an_endpoint_with_too_many_addresses_gets_no_verdict(monkeypatch):
    monkeypatch.setitem(
        CLIENTS, "many", {"addresses": [f"fd00:1::1:{2 * number:x}" for number in range(300)]}
    )
    assert (
        "too many" in Router(by_hand(SETS, hook="forward"), "many").report().endpoints["default/many"].doubt
    )


def test_a_reply_is_not_judged_by_the_address_that_it_gets_only_after_nat():
    early = "chain early { type filter hook prerouting priority raw; iif world ip daddr 10.0.0.0/8 drop; }"
    script = by_hand(SETS, hook="forward", more=early)
    assert "before conntrack" in Router(script, "device").fault().fix
    assert Router(second_table("masquerade", "postrouting", "nat", "accept"), "device").report().faults == []


@pytest.mark.parametrize("rules", [SETS, f"drop; {SETS}"], ids=["open", "closed"])
def test_the_table_with_the_sets_is_corrected_for_each_link_of_an_endpoint(monkeypatch, rules):
    run("ip link add upper up type veth peer name lower; ip address add 10.2.0.1/24 dev upper")
    monkeypatch.setitem(CLIENTS, "two", {"addresses": ["10.1.0.32/28", "10.2.0.0/24"]})
    fix = Router(by_hand(rules, "accept", "forward") + FILL, "two").fault().fix
    run(f"{fix}\n{nft(lines_for_file(fix))}")
    monkeypatch.setitem(CLIENTS, "two", {"addresses": ["10.2.0.9"]})
    assert Router("", "two").reached() == [ALLOWED]


@pytest.mark.parametrize("policy", ["accept", "drop"])
def test_a_fix_for_a_network_says_that_it_applies_to_the_endpoints_inside_it(policy):
    script = by_hand(SETS, "accept", "forward") + FILL + second_table(hook="forward", policy=policy)
    assert "any other endpoint inside" in Router(script, "network").fault().fix
    assert "any other endpoint inside" not in Router("", "device").fault().fix


LAN = ["10.1.0.0/24", "fd00:1::/64"]
WITHOUT_IPV6 = "ip address delete fd00:1::1/64 dev client"
SECOND_LINK = "ip link add upper up type veth peer name lower; ip address add 10.2.0.1/24 dev upper"
BY_LINK, BY_IPV4 = 'iifname "client" oifname != "client"', "ip saddr { 10.1.0.0/24 }"
BY_ADDRESSES = [BY_IPV4, "ip6 saddr { fd00:1::/64 }"]
LINKS = {
    "all is listed": (LAN, "", [BY_LINK]),
    "the link has no IPv6 yet": (LAN[:1], WITHOUT_IPV6, [BY_LINK]),
    "its IPv6 is not listed": (LAN[:1], "", [BY_IPV4]),
    "half of it is listed": (["10.1.0.0/25"], WITHOUT_IPV6, ["ip saddr { 10.1.0.0/25 }"]),
    "a second network is on it": (LAN, "ip address add 10.9.0.1/24 dev client", BY_ADDRESSES),
    "a router is behind it": (LAN, "ip route add 10.9.0.0/24 via 10.1.0.2 table 7", BY_ADDRESSES),
    "a second uplink is behind it": (LAN, "ip route add default via 10.1.0.2 metric 9", BY_ADDRESSES),
    "a part is elsewhere": (LAN, f"{SECOND_LINK}; ip route add 10.1.0.9 dev upper", [BY_LINK, BY_IPV4]),
    "a tunnel is down": ([*LAN, "10.7.0.0/24"], "", [BY_LINK, "ip saddr { 10.7.0.0/24 }"]),
}


@pytest.mark.parametrize(("listed", "script", "matches"), LINKS.values(), ids=LINKS)
def test_advice_matches_an_interface_only_if_all_behind_it_is_listed(monkeypatch, listed, script, matches):
    for name in "device", "neighbour", "network", "everybody":
        monkeypatch.delitem(CLIENTS, name)
    monkeypatch.setitem(CLIENTS, "lan", {"addresses": listed})
    router = Router(f"{script}\n{by_hand(SETS, 'accept', 'forward')}{FILL}", "lan")
    fix = router.fault().fix
    assert re.findall("; ([^;]*) jump ", fix) == matches
    assert ("this leaves IPv6 open" in fix) == (len(listed) == 1 and BY_LINK not in matches)
    add_lines(fix)
    if (listed, script) == (LAN[:1], ""):  # The link has IPv6, which the next advice closes.
        add_lines(router.fault().fix)
    assert router.report().faults == []


@pytest.mark.parametrize(("who", "hook"), [("host", "output"), ("network", "forward")])
def test_the_lines_of_the_advice_change_no_chain_of_the_users(who, hook):
    router = Router(by_hand(SETS, "accept", hook), who)
    before = listing()
    add_lines(router.fault().fix)
    assert re.sub(r"(?s)\n\tchain dnsproxy_.*?\n\t}\n", "", listing()) == before
    assert router.report().faults == []


def test_firewalld_gets_a_policy_only_for_what_the_sets_still_check():
    script = by_hand(SETS, hook="forward") + FILL + FIREWALLD.replace('"client"', '"other"')
    router = Router(script, "device")
    fix = router.fault().fix
    assert "source address=10.1.0.5/32 accept" in fix
    assert "your file of rules" not in fix
    assert "--add-rich-rule" not in router.answer(STRANGER).fix


def test_a_table_of_iptables_is_never_changed_with_nft():
    needs.programs("iptables")
    router = Router(RIGHT + DOCKER + "iptables -A OUTPUT -o world -p udp -j DROP")
    fault = router.fault()
    assert fault.fix.startswith("iptables -I OUTPUT -d 192.0.2.53 ")
    paste(fault.fix)
    assert router.report().faults == []


# -- the queries of the daemon


@pytest.mark.parametrize("mark", [53, 0])
def test_refused_queries_are_admitted_and_nothing_else(mark):
    router = Router(
        NO_QUERIES + second_table("udp dport 53 drop", policy="accept"),
        settings=f"upstream: {{mark: {mark}}}",
    )
    (fault,) = asyncio.run(questions.about_upstream(router.state, router.endpoint("host")))
    assert (fault.code, fault.subject) == (UPSTREAM, "192.0.2.53:53")
    paste(fault.fix)
    assert router.report().faults == []
    assert router.answer("192.0.2.53", (IPPROTO_UDP, 53)).passes == (mark == 0)


@pytest.mark.parametrize(("certificate", "codes"), [("", [UPSTREAM]), ("dns.example.com", [])])
def test_an_encrypted_server_is_asked_over_tcp(certificate, codes):
    router = Router(by_hand(f"meta mark 53 meta l4proto tcp accept; {SETS}"))
    router.server.certificate = certificate
    assert [fault.code for fault in router.report().upstream] == codes


@pytest.mark.parametrize(
    ("server", "listen", "is_loop"),
    [
        ("192.0.2.53", "127.0.0.1:53", True),
        ("192.0.2.53", "0.0.0.0:53", True),
        ("192.0.2.53", "127.0.0.1:5353", False),
        ("192.0.2.53", "10.1.0.2:53", False),
        ("2001:db8:53::53", "[::1]:53", True),
        ("2001:db8:53::53", "127.0.0.1:53", False),
        ("127.0.0.53", "127.0.0.1:53", False),
    ],
)
def test_a_redirect_is_a_fault_only_if_it_leads_back_to_the_proxy(server, listen, is_loop):
    router = Router(REDIRECT, settings=f'listen: ["10.1.0.1:53", "{listen}"]', mode="sets")
    router.server.address = server
    faults = router.report().faults
    assert ["back to dnsproxy" in fault.message for fault in faults] == [True] * is_loop
    for fault in faults:
        paste(fault.fix)
    assert router.report().faults == []


# -- what is not claimed


@pytest.mark.parametrize(
    ("script", "who", "doubt"),
    [
        ("ip route del default; ip -6 route del default", "host", "no route to the internet"),
        ("ip route del default; ip -6 route del default", "device", "does not seem to forward"),
        (FORWARDING.format(0), "device", "does not seem to forward"),
        ("", "upstairs", "does not seem to forward"),
        (by_hand(f"{QUERIES}; {SETS}; limit rate 1/second accept"), "host", "the chain inet filter output"),
        (by_hand(f"{QUERIES}; {SETS.replace('accept', 'meta skuid 4711 accept')}"), "host", "the chain"),
    ],
)
def test_a_doubt_is_no_fault(script, who, doubt):
    judgement = Router(script, who).report().endpoints[f"default/{who}"]
    assert doubt in judgement.doubt
    assert judgement.faults == []


@pytest.mark.parametrize(
    ("name", "value", "doubt"),
    [("has_legacy_tables", lambda _: True, "iptables-legacy"), ("_MOST_WORK", 1, "too many rules")],
)
def test_rules_that_are_not_all_run_get_no_verdict(monkeypatch, name, value, doubt):
    monkeypatch.setattr(inspection, name, value)
    report = Router(OPEN_TO_ALL).report()
    assert report.faults == []
    assert doubt in report.endpoints["default/host"].doubt


@pytest.mark.parametrize(
    ("exception", "ending"),
    [
        ("tcp dport 443", "default/host, except on port 443"),
        ("tcp dport 877", "default/host"),
        ("ip daddr 131.0.0.0/8", "default/host"),
    ],
)
def test_an_exception_is_no_fault(exception, ending):
    report = Router(by_hand(f"{QUERIES}; {exception} accept; {SETS}")).report()
    assert report.summary() == f"your firewall rules restrict {ending}"


def test_rules_for_a_mac_address_are_run_for_the_device_that_has_it():
    rules = f"ether saddr != {CLIENTS['neighbour']['macs'][0]} accept; {SETS}"
    report = Router(by_hand(rules, hook="forward"), "neighbour").report()
    assert report.summary() == "your firewall rules restrict default/neighbour"


@pytest.mark.parametrize("mode", ["sets", "audit"])
def test_open_rules_are_no_fault_if_the_policy_restricts_nothing(mode):
    assert Router(OPEN_TO_ALL, mode=mode).report() == Report()


def test_a_connection_to_this_host_meets_the_input_chain():
    router = Router(by_hand("tcp dport 22 accept", hook="input"), "device")
    assert router.answer("10.1.0.1", SSH, local=True).passes
    assert router.answer("10.1.0.1", local=True).refuser == "the chain inet filter input"


@pytest.mark.parametrize("reason", ["our firewall filters it", "the sets are not in the kernel"])
def test_rules_that_do_not_decide_are_not_judged(reason):
    router = Router(NO_QUERIES)
    if reason == "our firewall filters it":
        router.plan.governs = lambda _: True
    else:
        router.state.surroundings.has_kernel = False
    assert router.report() == Report()
    assert router.answer(STRANGER) == Answer()
    assert asyncio.run(questions.about_upstream(router.state, router.endpoint("host"))) == []


def test_beside_our_firewall_only_endpoints_with_a_policy_are_left_to_the_rules():
    router = Router(by_hand("", hook="forward"), "device", mode="sets")
    router.manager.governor.firewall = object()
    assert router.answer(STRANGER).refuser
    assert router.answer(STRANGER, who="neighbour") == Answer()


# -- lookups that bypass the proxy


@pytest.mark.parametrize(
    ("server", "script", "mode", "is_reported"),
    [
        ("192.0.2.53", "", "enforce", True),
        ("192.0.2.53", "", "sets", False),
        ("192.0.2.53", second_table("counter", kind="nat", policy="accept"), "enforce", True),
        ("192.0.2.53", REDIRECT + OPEN_TO_ALL, "enforce", False),
        ("192.0.2.53", REDIRECT.replace("udp", "ip daddr 192.0.2.53 udp"), "enforce", False),
        ("127.0.0.1", "", "enforce", False),
        ("127.0.0.53", "", "enforce", True),
        ("127.0.0.53", REDIRECT, "enforce", False),
        ("127.0.0.53", "ip route del default", "enforce", False),
        ("10.1.0.1", "", "enforce", True),
        ("fe80::1%world", REDIRECT.replace("udp", "meta nfproto ipv4 udp"), "enforce", False),
    ],
)
def test_a_server_in_resolv_conf_is_reported_unless_its_queries_reach_the_proxy(
    tmp_path, server, script, mode, is_reported
):
    path = tmp_path / "resolv.conf"
    path.write_text(f"nameserver {server}\n")
    router = Router(script, settings=f"listen: [127.0.0.1:53]\nupstream: {{resolv_conf: {path}}}", mode=mode)
    assert bool(asyncio.run(questions.about_resolver(router.state))) == is_reported


def test_without_resolv_conf_no_bypass_is_claimed():
    settings = config.read("upstream: {servers: [192.0.2.53], resolv_conf: null}", "dnsproxy.yaml")
    assert resolver.bypass(settings, ()) == ""
