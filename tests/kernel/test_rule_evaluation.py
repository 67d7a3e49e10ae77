"""The verdicts that rules in the kernel may give a packet, depending on what is known about that packet.

test_foreign_tables.py compares such verdicts with real packets.
"""

import subprocess
from contextlib import closing
from ipaddress import ip_address
from socket import IPPROTO_ICMP, IPPROTO_TCP, IPPROTO_UDP

import pytest
from helpers import needs
from helpers.netns import network_namespace

from dnsproxy.nftables.connection import Connection
from dnsproxy.nftables.evaluation import ACCEPT, DROP, NO_INTERFACE, REDIRECTED, UNSEEN, Packet
from dnsproxy.nftables.foreign import Ruleset
from dnsproxy.nftables.xtables import ESTABLISHED

pytestmark = pytest.mark.kernel

TABLE = "inet", "theirs"
TARGET = ip_address("192.0.2.1").packed
HTTPS = Packet("output", 4, IPPROTO_TCP, 443, target=TARGET)
IPV6 = {"version": 6, "source": ip_address("fd00::5").packed, "target": ip_address("2001:db8::1").packed}
REPLY = {"state": ESTABLISHED, "is_reply": True, "source_port": 443}
MAC = {"mac": bytes.fromhex("020000000005")}


@pytest.fixture
def ruleset():
    with network_namespace(), closing(Connection()) as connection:
        yield Ruleset(connection, None)


def load(rules, hook="output", kind="filter", more=""):
    text = f"""table inet theirs {{
        set allowed {{ type ipv4_addr; }}
        {more}
        chain base {{ type {kind} hook {hook} priority 0; policy drop; {rules}; }}
    }}"""
    subprocess.run(["nft", "-f", "-"], input=text, text=True, check=True)


def outcome_of(ruleset, packet=HTTPS):
    (outcome,) = ruleset.passage(packet).outcomes
    return outcome


@pytest.mark.parametrize(
    ("condition", "facts", "holds"),
    [
        ("tcp dport 443", {"port": 0}, None),
        ("tcp sport 1-1023", {"port": 0}, False),
        ("th sport 1-1023", {"protocol": IPPROTO_ICMP, "port": 0}, None),
        ("tcp flags & (syn | ack) == syn", {}, True),
        ("@th,104,8 2", {"protocol": IPPROTO_UDP}, None),
        ("ip saddr 10.0.0.5", {}, None),
        ("ip6 saddr fd00::5 ip6 daddr 2001:db8::/32 ip6 nexthdr tcp", IPV6, True),
        ("meta nfproto ipv4", IPV6, False),
        ("ether saddr 02:00:00:00:00:05 ether type ip", MAC | {"hook": "input"}, True),
        ("ether saddr 02:00:00:00:00:06", MAC | {"hook": "input"}, False),
        ("ether type ip", MAC | {"hook": "input"}, True),
        ("ether type ip", {"hook": "input"}, None),
        ("meta iiftype ether", {"hook": "input"}, None),
        ("meta skuid 1000", {"user": 1000}, True),
        ("meta iiftype loopback meta pkttype host", {"hook": "input", "incoming": "lo"}, True),
        ("meta skuid 1000", {}, None),
        ('oifname "lo"', {}, None),
        ("oif lo", {}, None),
        ("oif lo", {"outgoing": "lo"}, True),
        ("oif lo", {"outgoing": "not-yet"}, False),
        ("iif lo", {"incoming": NO_INTERFACE}, False),
        ("ct status dnat", {}, None),
        ("ct status dnat", {"redirected": True}, True),
        ("ct status dnat", {"untranslated": True}, False),
        ("ct status dnat", {"hook": "input"}, False),
        ("ct status dnat", {"hook": "input", "diverted": True}, None),
        ("fib daddr type local", {}, None),
        ("fib daddr type local", {"hook": "input"}, True),
        ("fib daddr type local", {"remote": True}, False),
        ("fib daddr type local", {"hook": "input", "diverted": True}, False),
        ("fib saddr type local", {"hook": "input", "source": TARGET, "incoming": "lo"}, None),
        ("fib saddr . iif oif exists", {"hook": "input", "source": TARGET, "incoming": "not-yet"}, True),
        ("fib saddr . iif oif exists", {"hook": "input", "source": TARGET}, None),
        ("fib saddr . iif oif exists", {"hook": "input", "incoming": "lo"}, None),
        ("fib daddr . iif oif exists", {"hook": "input", "source": TARGET, "incoming": "lo"}, None),
        ("ip daddr @allowed", {}, False),
        ("ip daddr @allowed", {"listed_in": {(*TABLE, "allowed")}}, True),
        ("ip saddr @allowed", {"listed_in": {(*TABLE, "allowed")}, "source": bytes(4)}, False),
        ("limit rate 1/second", {}, None),
        ("ct original zone set 1", {}, True),
        ("ct state established ct direction reply tcp sport 443", REPLY, True),
        ("ct status snat", REPLY | {"untranslated": True, "masqueraded": True}, True),
        ("ip saddr @allowed", REPLY | {"listed_in": {(*TABLE, "allowed")}, "source": bytes(4)}, True),
    ],
)
def test_a_condition_is_decided_only_by_what_is_known(ruleset, condition, facts, holds):
    packet = HTTPS._replace(**facts)
    if "iif oif" in condition:  # Linux 5.10 has this only before routing.
        needs.rule("fib saddr . iif oif exists", packet.hook)
    load(f"{condition} accept", packet.hook)
    expected = {True: {ACCEPT}, False: {DROP}, None: {ACCEPT, DROP}}
    assert outcome_of(ruleset, packet).verdicts == expected[holds]


@pytest.mark.parametrize(
    ("rules", "verdicts"),
    [
        ("redirect", {REDIRECTED}),
        ("tcp dport 443 redirect to :8443", {ACCEPT, UNSEEN, DROP}),
        ("dnat ip to 192.0.2.9", {ACCEPT, UNSEEN, DROP}),
        ("notrack; accept", {ACCEPT, UNSEEN}),
        ("notrack tcp dport 22 drop; accept", {ACCEPT, UNSEEN}),
    ],
)
def test_after_a_translation_nothing_is_certain_but_a_plain_redirect(ruleset, rules, verdicts):
    load(rules, kind="nat")
    assert outcome_of(ruleset).verdicts == verdicts


@pytest.mark.parametrize("statement", ["masquerade", "snat ip to 192.0.2.9"])
def test_a_new_source_address_lets_a_packet_pass(ruleset, statement):
    load(statement, "postrouting", "nat")
    assert ruleset.passage(HTTPS).passes


@pytest.mark.parametrize(
    ("rules", "marks"),
    [
        ("jump marking", (7, 0)),
        ("meta skuid 7 jump marking", (None, 0)),
        ("meta skuid 7 accept; jump marking", (None, 0)),
        ("ct mark set 7", (0, 7)),
        ("meta nftrace set 1; ct zone set 1", (0, 0)),
    ],
)
def test_a_mark_is_known_only_if_the_packet_surely_gets_it(ruleset, rules, marks):
    load(rules, more="chain marking { meta mark set 7; }")
    packet = outcome_of(ruleset, HTTPS._replace(mark=0, connection_mark=0)).run.packet
    assert (packet.mark, packet.connection_mark) == marks


@pytest.mark.parametrize(("statement", "verdict"), [("jump", ACCEPT), ("goto", DROP)])
def test_only_a_jump_comes_back(ruleset, statement, verdict):
    load(f"{statement} empty; accept", more="chain empty { }")
    assert outcome_of(ruleset).verdicts == {verdict}


def test_a_target_of_iptables_that_sets_a_mark_makes_it_unknown(ruleset):
    needs.programs("iptables")
    rules = "*filter\n-A OUTPUT -j MARK --set-mark 7\n-A OUTPUT -m mark --mark 7 -j DROP\nCOMMIT\n"
    subprocess.run(["iptables-restore"], input=rules, text=True, check=True)
    assert DROP in outcome_of(ruleset, HTTPS._replace(mark=0)).verdicts


@pytest.mark.parametrize(
    ("rules", "chain"), [("drop; accept", "base"), ("reject; accept", "base"), ("jump refusing", "refusing")]
)
def test_the_rule_that_refuses_is_found(ruleset, rules, chain):
    load(rules, more="chain refusing { counter; drop; }")
    refusal = outcome_of(ruleset)
    assert (refusal.drops, refusal.run.stop.chain) == (True, chain)


def test_the_policy_of_a_chain_is_no_rule(ruleset):
    load("jump leaving", more="chain leaving { return; }")
    assert outcome_of(ruleset).run.stop == ("base", 0)


@pytest.mark.parametrize(
    ("rules", "chains"),
    [("counter; reject", {"base"}), ("reject; counter", set()), ("meta skuid 7 reject", set())],
)
def test_only_a_last_rule_that_surely_drops_is_a_final_drop(ruleset, rules, chains):
    load(rules)
    assert ruleset.final_drops(HTTPS, "inet theirs base") == chains


@pytest.mark.parametrize(("verdict", "is_favoured"), [("accept", True), ("drop", False)])
def test_a_packet_is_favoured_by_a_rule_that_accepts_only_it(ruleset, verdict, is_favoured):
    load(f"tcp dport 443 {verdict}")
    assert ruleset.favours(HTTPS, HTTPS._replace(port=22)) == is_favoured


def test_each_port_that_a_rule_names_is_tried(ruleset):
    load("tcp dport 22 accept; tcp dport { 80, 8080 } accept; tcp dport vmap { 5432 : accept }")
    assert {22, 80, 8080, 5432} <= set(ruleset.telling_ports(HTTPS))


def test_the_sets_of_our_own_chains_do_not_count_as_used(ruleset):
    ours = "set own { type ipv4_addr; }; chain dnsproxy/egress { ip daddr @own accept; }"
    load("tcp dport 443 ip daddr @allowed accept", more=ours)
    assert ruleset.table(TABLE).used_sets == {"allowed"}


@pytest.mark.parametrize(
    ("declaration", "step", "verdicts"),
    [
        ("counter lan { }", "counter name lan", {ACCEPT}),
        ("quota lan { 1 mbytes }", "quota name lan", {ACCEPT, DROP}),
        ("set seen { type ipv4_addr; flags dynamic; }", "update @seen { ip daddr counter }", {ACCEPT}),
        (
            "set seen { type ipv4_addr; flags dynamic; }",
            "add @seen { ip daddr limit rate 1/day }",
            {ACCEPT, DROP},
        ),
    ],
)
def test_a_step_that_only_takes_note_is_no_reason_for_doubt(ruleset, declaration, step, verdicts):
    load(f"{step} accept", more=declaration)
    assert outcome_of(ruleset).verdicts == verdicts


@pytest.mark.parametrize(
    ("target", "verdicts"),
    [
        ("192.0.2.1", {ACCEPT}),
        ("192.0.2.2", {DROP}),
        ("192.0.2.3", {ACCEPT}),
        ("192.0.3.1", {DROP}),
        ("", {ACCEPT, DROP}),
    ],
)
def test_the_rules_of_a_list_of_addresses_keep_their_order(ruleset, target, verdicts):
    endings = "1 udp dport 1 drop", "2 drop", "1 accept", "1 drop", "2 accept", "0/24 accept"
    rules = [f"ip daddr 192.0.2.{ending}" for ending in endings]
    rules.insert(-1, "ip daddr 192.0.3.0/24 drop")
    chain = f"chain base {{ type filter hook output priority 0; {'; '.join(rules)}; }}"
    subprocess.run(["nft", f"table ip theirs {{ {chain}; }}"], check=True)
    packed = ip_address(target).packed if target else b""
    assert outcome_of(ruleset, HTTPS._replace(target=packed)).verdicts == verdicts
