"""Rulesets are built from parts, and the findings and fixes for each are compared with real traffic."""

from contextlib import contextmanager
from itertools import product
from random import Random

import pytest
from helpers import needs
from helpers.patience import wait_for
from helpers.router.gateway import ask
from helpers.router.home import connects, document
from helpers.router.own_rulesets import (
    BASICS,
    BOTH,
    CLOSED,
    NO_DNS,
    OPEN,
    QUERIES,
    SETS,
    UPSTREAM,
    by_hand,
    iptables,
    lines_for_file,
    nft,
)
from helpers.router.rule_trials import (
    ALLOWED,
    BYSTANDER,
    FIRST,
    IPV6,
    LISTENERS,
    SECOND,
    STRANGER,
    Probe,
    Setup,
    Trial,
    network,
    send,
    try_out,
)

pytestmark = pytest.mark.kernel

REPLIES = "ct state established,related accept"
ABSENT_MAC = "02:00:00:00:00:12"
GATEWAY = "via 2001:db8:53::53"
HOOKS = "input", "forward", "output"
# The addresses of an Endpoint, and those from which it sends.
CLIENTS = (
    ((FIRST,), (FIRST,)),
    ((FIRST, SECOND), (FIRST, SECOND)),
    (("10.1.0.0/26", "10.1.0.64/26", "fd00:1::/64"), (FIRST, SECOND, IPV6)),
)


@pytest.fixture(scope="module")
def site():
    needs.programs("iptables")
    with network() as site:
        yield site


def through_tunnel(source):
    chain = 'chain out { type nat hook postrouting priority srcnat; oifname "tunnel" masquerade; }'
    return f"ip rule add from {source} iif client table 100\n" + nft(f"table ip vpn {{ {chain}; }}")


def ordinary_rules(random, hook):
    """Return some of the rules that a chain has without dnsproxy."""
    replies = random.choice([REPLIES, REPLIES, "jump replies", "ct direction reply accept"])
    of_hook = {
        "input": ["iif lo accept", "tcp dport 22 accept", 'iifname "client" udp dport 53 accept'],
        "forward": ['iifname "other" accept', "ip saddr 10.1.0.128/25 counter name lan accept"],
        "output": ["oif lo accept", QUERIES, "udp sport { 67, 68 } accept"],
    }
    return [rule for rule in (replies, "ct state invalid drop", *of_hook[hook]) if random.random() < 0.7]


def restricting_rules(random, hook):
    """Return the rules with the sets, often with a mistake."""
    choices = [
        SETS,
        f"{SETS}; jump refuse",
        f"jump refuse; {SETS}",
        f"counter name lan accept; {SETS}",
        f"{SETS}; meta l4proto tcp reject",
        f"{SETS}; meta nfproto ipv4 ct state new drop",
        SETS.replace("accept", "ct state new accept"),
    ]
    if hook == "forward":
        choices += [f"{SETS}; ip saddr 10.1.0.0/26 reject", f'{SETS}; iifname "client" accept']
    return random.choice(choices)


def table(random, name, restricted_hook=None):
    chains = ""
    for hook in HOOKS:
        rules = ordinary_rules(random, hook)
        if hook == restricted_hook:
            rules.append(restricting_rules(random, hook))
        rules.append(random.choice(["counter", "counter", "counter", "goto refuse"]))
        head = f"type filter hook {hook} priority {random.choice([-10, 0, 10])}"
        chains += (
            f"chain {hook} {{ {head}; policy {random.choice(['accept', 'drop'])}; {'; '.join(rules)}; }}\n"
        )
    return nft(f"""table inet {name} {{
        set allowed4 {{ type ipv4_addr; }}
        set allowed6 {{ type ipv6_addr; }}
        counter lan {{ }}
        chain replies {{ {REPLIES}; }}
        chain refuse {{ meta l4proto tcp reject with tcp reset; reject; }}
        {chains}
    }}""")


def table_of_iptables(random):
    lines = [random.choice(["*filter", "*mangle"])]
    lines += [f":{hook.upper()} {random.choice(['ACCEPT', 'DROP'])} [0:0]" for hook in HOOKS]
    for hook in random.sample(HOOKS, 2):
        lines.append(f"-A {hook.upper()} -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT")
    return iptables("\n".join([*lines, "-A INPUT -p tcp --dport 22 -j ACCEPT", "COMMIT"]))


def dns_only_at(server, sender=""):
    """Return a table under which clients have to ask one address of the router."""
    family = "ip6" if ":" in server else "ip"
    rules = f"{sender} {family} daddr {server} accept; udp dport 53 drop"
    return nft(f"table inet dns {{ chain input {{ type filter hook input priority 5; {rules}; }}; }}")


def generated(seed):
    random = Random(seed)
    client = random.choice([(), *CLIENTS])
    script = table(random, "filter", "forward" if client else "output")
    script += random.choice(["", "", table(random, "second"), table_of_iptables(random)])
    if client and random.random() < 0.3:
        script += through_tunnel(random.choice(["10.1.0.0/26", "10.1.0.64/26"]))
    if random.random() < 0.5:
        script += dns_only_at(random.choice(LISTENERS))
    return Setup(script, *client)


@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(6, 300))]
)
def test_the_findings_are_true_and_the_advice_mends_the_use_and_harms_nothing(site, seed):
    setup = generated(seed)
    assert try_out(site, setup) == {}, setup.script


MISTAKES = {
    "table": ("#filter#", "#fliter#"),
    "family": ("#inet#", "#FAMILY#"),
    "name": ("allowed", "alowed"),
}


def with_mistake(setup, mistake, version):
    """Return a set-up whose policy has a mistake in its set for one IP version."""
    right, wrong = MISTAKES[mistake]
    wrong = wrong.replace("FAMILY", "ip" if version == 4 else "ip6")
    return setup._replace(
        sets=[name.replace(right, wrong) if name[0] == str(version) else name for name in BOTH]
    )


@pytest.mark.parametrize(
    "seed", [*range(9, 15), *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(15, 120))]
)
def test_the_advice_for_a_policy_with_a_wrong_set_opens_nothing_forbidden(site, seed):
    mistake, version = list(product(MISTAKES, (4, 6)))[seed % 6]
    setup = with_mistake(generated(seed), mistake, version)
    try:
        Trial(site, setup).paste_all_fixes()
    except AssertionError:  # A busy machine may only have delayed a packet.
        Trial(site, setup, patience=0.9).paste_all_fixes()


def forward(rules, policy="drop"):
    return by_hand(rules, policy, "forward")


RESTRICTING = forward(f"{REPLIES}; {SETS}")
HOST = by_hand(f"{BASICS}; {QUERIES}; {SETS}")
NO_LOOKUPS = Setup(RESTRICTING + by_hand(REPLIES, hook="input"), *CLIENTS[0])
SUBTLE_FAULTS = [
    (NO_LOOKUPS, NO_DNS, "inet filter input refuses the DNS queries of default/client to 10.1.0.1"),
    (Setup(forward(SETS), *CLIENTS[0]), CLOSED, "inet filter forward refuses the replies"),
    (Setup(forward(f"{SETS}; ip saddr {FIRST} drop", "accept"), *CLIENTS[1]), OPEN, f"from {SECOND}:"),
    (Setup(HOST + by_hand("udp sport 53 iif world drop", "accept", "input")), UPSTREAM, "the replies"),
    (Setup(by_hand(f"counter name lan accept; {SETS}", more="counter lan { }")), OPEN, "lets it pass"),
    (
        Setup(by_hand(f"{QUERIES}; {SETS}; ct state new drop", "accept").replace("ity filter", "ity raw")),
        OPEN,
        "`ct` does not work at its priority",
    ),
]


@pytest.mark.parametrize(("setup", "code", "words"), SUBTLE_FAULTS, ids=[row[2] for row in SUBTLE_FAULTS])
def test_a_subtle_fault_is_named(site, setup, code, words):
    (finding,) = Trial(site, setup).findings().values()
    assert (finding["code"], finding["severity"]) == (code, "critical")
    assert words in finding["message"]
    for options, fails in ([], True), (["--brief"], code == OPEN), (["--brief", "--before-rules"], False):
        done = site.dnsproxy("status", *options, "--config", site.config, check=False)
        assert done.returncode == int(fails), options
        assert code == OPEN or words in " ".join(done.stdout.split())
    assert try_out(site, setup) == {}


@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.parametrize(
    ("setup", "version"), [(Setup(RESTRICTING, *CLIENTS[2]), 4), (Setup(HOST), 6)], ids=["client", "host"]
)
def test_a_missing_set_is_named_first_and_a_forbidden_address_stays_refused(site, setup, version, mistake):
    trial = Trial(site, with_mistake(setup, mistake, version))
    missing = trial.setup.sets[version == 6][2:].replace("#", " ")
    first, second, *_ = site.admin("GET", "/v1/status")["findings"]
    assert (first["code"], first["subject"], second["code"]) == ("set-failing", missing, CLOSED)
    assert missing in second["fix"]
    trial.paste_all_fixes()
    assert send(site, trial.web | trial.forbidden, trial.patience) == (set(), set())


def test_doctor_fails_for_refused_queries(site):
    Trial(site, Setup(RESTRICTING + by_hand("iif client drop", "accept", "input"), *CLIENTS[0]))
    done = site.dnsproxy("doctor", "--config", site.config, check=False)
    assert "refuses the DNS queries" in " ".join(done.stdout.split())
    assert done.returncode == 1, done.stdout


def headline(site):
    return site.admin("GET", "/v1/status")["headline"]["meaning"]


def test_a_device_is_judged_on_its_own_route_and_no_fix_bypasses_its_tunnel(site):
    rules = forward(f'{REPLIES}; oifname "tunnel" ip daddr @allowed4 accept')
    trial = Trial(site, Setup(rules + through_tunnel(FIRST), *CLIENTS[0]))
    assert trial.findings() == try_out(site, trial.setup) == {}
    assert "is a tunnel down?" in try_out(site, Setup(rules, *CLIENTS[0]))[CLOSED]["fix"]


@pytest.mark.parametrize(
    ("refusal", "ending"),
    [
        ("iif client reject", ""),
        ("ip saddr 10.1.0.0/24 reject; meta nfproto ipv6 reject", ""),
        (f"ip saddr {FIRST} reject; ip6 saddr {IPV6} reject", " over IPv4"),
    ],
)
def test_the_headline_names_the_ip_version_only_if_the_other_one_may_be_open(site, refusal, ending):
    Trial(site, Setup(forward(f"{SETS}; {refusal}", "accept"), *CLIENTS[0]))
    assert headline(site) == f"your firewall rules restrict default/client{ending}"


def only_ipv4(more=""):
    return forward(f"{REPLIES}; {SETS}; {more or 'counter'}; ip saddr 10.1.0.0/24 reject", "accept")


def passes_over_ipv6(site, address):
    return bool(send(site, [Probe("client", IPV6, address, 443)], 0.3)[1])


@pytest.mark.parametrize("sets", [BOTH, BOTH[:1]], ids=["both sets", "only IPv4"])
def test_a_network_that_is_open_over_the_ipv6_of_its_link_fails_status_until_that_is_closed(site, sets):
    trial = Trial(site, Setup(only_ipv4(), ("10.1.0.0/24",), (FIRST,), sets))
    assert passes_over_ipv6(site, STRANGER[6])
    assert site.dnsproxy("status", "--config", site.config, check=False).returncode == 1
    finding = trial.findings()[OPEN]
    assert "over IPv6: client also has fd00:1::/64, which is not listed" in finding["message"]

    site.router.run("nft", "-f", "-", stdin=lines_for_file(finding["fix"]))
    assert [passes_over_ipv6(site, each[6]) for each in (STRANGER, ALLOWED)] == [False, sets == BOTH]
    assert headline(site) == "your firewall rules restrict default/client"
    assert site.dnsproxy("status", "--config", site.config, check=False).returncode == 0


@pytest.mark.parametrize(
    ("listed", "rule", "advice"),
    [
        ("10.1.0.0/24", "ip6 saddr fd00:1::/64 reject", None),
        ("10.1.0.0/24", "ip6 saddr fd00:2::/64 reject", "nft list chains"),
        ("10.1.0.0/16", "", "nft list chains"),
        ("10.0.0.0/15", "ip6 saddr fd00:1::/64 reject", None),
        ("10.1.0.0/26", "", "list the IPv6 addresses of its machines"),
        ("10.1.0.0/26", f"ip6 saddr {IPV6} reject", None),
    ],
)
def test_only_a_certain_way_over_ipv6_is_a_fault_and_no_advice_cuts_off_others(site, listed, rule, advice):
    found = Trial(site, Setup(only_ipv4(rule), (listed,), (FIRST,))).findings()
    assert passes_over_ipv6(site, STRANGER[6]) == (advice is not None)
    assert [each["fix"].startswith(advice) for each in found.values()] == [True] * (advice is not None)


@contextmanager
def changed(site, commands, undoing):
    site.router.run("sh", "-ec", commands)
    try:
        yield
    finally:
        site.router.run("sh", "-ec", undoing)


@pytest.mark.parametrize(
    ("listed", "advice"),
    [((FIRST,), "list the IPv6 addresses"), ((FIRST, SECOND, BYSTANDER), "nft list chains")],
    ids=["its MAC address is shared", "it has its own"],
)
def test_a_single_machine_that_is_open_over_ipv6_fails_status(site, listed, advice):
    trial = Trial(site, Setup(only_ipv4(), listed, (FIRST,)))
    for address in FIRST, SECOND, BYSTANDER:  # This makes the neighbour entries.
        site.client.run("dig", "-b", address, "@10.1.0.1", "known.example.com")
    assert passes_over_ipv6(site, STRANGER[6])
    fix = trial.findings()[OPEN]["fix"]
    assert fix.startswith(advice)

    if lines := fix.startswith("nft") and lines_for_file(fix):
        assert "ether saddr" in lines
        site.router.run("nft", "-f", "-", stdin=lines)
        assert [passes_over_ipv6(site, each[6]) for each in (STRANGER, ALLOWED)] == [False, True]
        assert headline(site) == "your firewall rules restrict default/client"


@pytest.mark.parametrize(
    ("more", "rule", "is_open"),
    [
        ((), "ip6 saddr fd00:2::/64 reject", True),
        (("fd00:1::6",), "ip6 saddr fd00:1::6 reject", True),
        ((), f"ip6 saddr {IPV6} reject", False),
    ],
    ids=["a rule for another link", "another address is listed", "a rule for its address"],
)
def test_the_ipv6_address_that_a_listed_machine_uses_is_tried(site, more, rule, is_open):
    trial = Trial(site, Setup(only_ipv4(rule), (FIRST, SECOND, BYSTANDER, *more), (FIRST,)))
    assert passes_over_ipv6(site, STRANGER[6]) == is_open
    assert (OPEN in trial.findings()) == is_open


@pytest.mark.parametrize(("rule", "codes"), [("counter", [OPEN]), ("iif client reject", [])])
def test_a_file_for_everybody_is_judged_on_the_links_from_which_clients_have_asked(site, rule, codes):
    trial = Trial(site, Setup(forward(f"{REPLIES}; {SETS}; {rule}", "accept"), ("0.0.0.0/0",), (FIRST,)))
    assert list(trial.findings()) == codes
    assert ("restrict default/client" in headline(site)) == (not codes)

    with (site.policies / "endpoints.yaml").open("a") as endpoints:
        endpoints.write(document("Endpoint", "more", addresses=["10.2.0.9"]))
    site.admin("POST", "/v1/reload")  # The proxy now meets all its clients anew.
    assert list(trial.findings()) == codes


@pytest.mark.parametrize(("rule", "is_open"), [("", True), ("iif client meta nfproto ipv6 reject", False)])
def test_a_file_for_everybody_is_judged_over_ipv6_although_its_clients_ask_over_ipv4(rule, is_open):
    with network() as site:  # On the shared one, the client has asked over IPv6 before.
        trial = Trial(site, Setup(only_ipv4(rule), ("0.0.0.0/0", "::/0"), (FIRST,)))
        assert passes_over_ipv6(site, STRANGER[6]) == is_open
        assert (OPEN in trial.findings()) == is_open


def test_a_file_for_everybody_is_judged_for_a_client_behind_another_router():
    with network() as site:
        site.client.address("router", "10.9.0.5/32")
        site.router.route("10.9.0.0/24", FIRST)
        rules = forward(f"{REPLIES}; {SETS}; ip saddr 10.1.0.0/24 reject", "accept")
        trial = Trial(site, Setup(rules, ("0.0.0.0/0",), ("10.9.0.5",)))
        site.client.run("dig", "-b", FIRST, "@10.1.0.1", "known.example.com")
        assert "from 10.9.0.5" in trial.findings()[OPEN]["message"]


@pytest.mark.parametrize(
    ("route", "rule"),
    [("default from fd00:1::/48", "priority 9 to fd00:9::"), ("default table 101", "iif client table 101")],
    ids=["by source", "by interface"],
)
def test_ipv6_is_open_whichever_route_leads_out(site, route, rule):
    trial = Trial(site, Setup(only_ipv4(), ("10.1.0.0/24",), (FIRST,)))
    commands = f"ip -6 route %s default {GATEWAY}; ip -6 route %s {route} {GATEWAY}; ip -6 rule %s {rule}"
    with changed(site, commands % ("del", "add", "add"), commands % ("add", "del", "del")):
        assert passes_over_ipv6(site, STRANGER[6])
        assert list(trial.findings()) == [OPEN]


@pytest.mark.parametrize("listed", [("10.1.0.0/24",), ("10.1.0.0/24", "fd00:1::/64")])
def test_each_further_prefix_of_the_link_has_to_be_closed_too(site, listed):
    trial = Trial(site, Setup(only_ipv4("ip6 saddr fd00:1::/64 reject"), listed, (FIRST,)))
    assert trial.findings() == {}
    command = "ip address %s fd00:7::1/64 dev client"
    with changed(site, command % "add", command % "del"):
        assert "client also has fd00:7::/64" in trial.findings()[OPEN]["message"]


def test_ipv6_addresses_on_another_link_say_nothing_of_this_one(site):
    trial = Trial(site, Setup(only_ipv4(), (FIRST, "fd00:9::5"), (FIRST,)))
    assert passes_over_ipv6(site, STRANGER[6])
    assert "client also has fd00:1::/64" in trial.findings()[OPEN]["message"]


@pytest.mark.parametrize(
    ("refusal", "ending"),
    [("counter", "any address: no rule"), ("ip saddr 10.1.0.0/24 reject", "any address over IPv6")],
    ids=["IPv4", "IPv6"],
)
def test_a_rule_for_one_mac_address_does_not_count_for_the_other_machines_of_its_file(site, refusal, ending):
    rules = forward(f"{REPLIES}; {SETS}; ether saddr {ABSENT_MAC} reject; {refusal}", "accept")
    trial = Trial(site, Setup(rules, (FIRST, SECOND, BYSTANDER), (FIRST,), macs=(ABSENT_MAC,)))
    for address in SECOND, BYSTANDER:  # This makes the neighbour entries.
        site.client.run("dig", "-b", address, "@10.1.0.1", "known.example.com")
    assert passes_over_ipv6(site, STRANGER[6])
    assert ending in trial.findings()[OPEN]["message"]


def test_a_shared_set_opens_a_denied_ipv6_network_to_a_machine_that_is_listed_by_ipv4(site):
    Trial(site, Setup(forward(f"{REPLIES}; {SETS}; iif client reject", "accept"), *CLIENTS[0]))
    client, host = ({"matchLabels": labels} for labels in ({"app": "client"}, {"reserved:host": ""}))
    (site.policies / "policy.yaml").write_text(
        document("EgressPolicy", "tv", endpointSelector=client, deny=[ALLOWED[6]])
        + document("EgressPolicy", "pc", endpointSelector=host, set=list(BOTH), allow=["*.example.com"])
    )
    site.admin("POST", "/v1/reload")
    site.router.run("dig", "@127.0.0.1", "known.example.com", "AAAA")
    assert passes_over_ipv6(site, ALLOWED[6])
    messages = [each["message"] for each in site.admin("GET", "/v1/status")["findings"]]
    assert any(f"can open this through the shared set {BOTH[1]}" in each for each in messages), messages


def test_a_link_without_ipv6_is_not_open_over_it(site):
    trial = Trial(site, Setup(only_ipv4(), ("10.1.0.0/24",), (FIRST,)))
    (route,) = site.router.run("ip", "-6", "route", "show", "fd00:1::/64").stdout.splitlines()
    site.router.batch(["route del fd00:1::/64"])
    try:
        assert trial.findings() == {}
        assert headline(site) == "your firewall rules restrict default/client"
    finally:
        site.router.batch([f"route add {route}"])


def test_why_names_the_chain_that_refuses_the_queries(site):
    trial = Trial(site, NO_LOOKUPS)
    said = site.admin("GET", "/v1/why?endpoint=client&target=known.example.com")
    assert not said["fine"]
    assert "inet filter input refuses the DNS queries" in said["answer"]
    site.router.run("sh", "-ec", said["advice"])
    trial.assert_resolves("known.example.com")


def why_exits_with(site, who="client", name="known.example.com"):
    return site.dnsproxy("why", name, "-e", who, "--config", site.config, check=False).returncode


@pytest.mark.parametrize(
    ("setup", "works"),
    [
        (Setup(RESTRICTING + dns_only_at("10.1.0.2"), *CLIENTS[0]), True),
        (Setup(RESTRICTING + dns_only_at("10.2.0.1"), *CLIENTS[0]), True),
        (Setup(RESTRICTING + dns_only_at("10.1.0.1"), *CLIENTS[2]), True),
        (Setup(RESTRICTING + dns_only_at("fd00:1::1"), *CLIENTS[2]), True),
        (Setup(HOST + dns_only_at("10.2.0.1")), True),
        (Setup(RESTRICTING + dns_only_at("192.0.2.1"), *CLIENTS[2]), False),
    ],
    ids=["second address", "other link", "only IPv4", "only IPv6", "host", "no listener"],
)
def test_why_fails_only_if_no_listener_answers(site, setup, works):
    trial = Trial(site, setup, patience=0.3)
    _, (_, working) = trial.compare()
    assert bool(trial.lookups & working) == works
    assert why_exits_with(site, trial.who) == (0 if works else 1)


def test_a_wildcard_listener_and_a_real_device_outweigh_the_addresses_that_we_would_guess():
    with network(listen=["0.0.0.0:53"]) as site:
        for admitted, severity, code in (FIRST, "warning", 0), ("10.9.0.5", "critical", 1):
            rules = RESTRICTING + dns_only_at("192.0.2.1", f"ip saddr {admitted}")
            trial = Trial(site, Setup(rules, ("10.1.0.0/24",), (FIRST,)))
            lookup = site.client.run("dig", "+time=1", "@192.0.2.1", "known.example.com", check=False)
            assert (ALLOWED[4] in lookup.stdout) == (code == 0)
            assert (trial.findings()[NO_DNS]["severity"], why_exits_with(site)) == (severity, code)


def test_a_followed_name_works_for_a_client_that_asks_another_server(site):
    rules = forward(f"{REPLIES}; udp dport 53 accept; {SETS}") + dns_only_at("127.0.0.1")
    Trial(site, Setup(rules, *CLIENTS[0]))
    allow = [{"name": "home.example.com", "follow": True}, "plain.example.com"]
    spec = {"endpointSelector": {"matchLabels": {"app": "client"}}, "set": list(BOTH), "allow": allow}
    (site.policies / "policy.yaml").write_text(document("EgressPolicy", "p", **spec))
    site.admin("POST", "/v1/reload")
    (address,) = ask(site.client, "home.example.com", "192.0.2.53")
    wait_for(lambda: connects(site.client, address))
    assert why_exits_with(site, name="home.example.com") == 0
    assert why_exits_with(site, name="plain.example.com") == 1


def test_why_knows_an_element_of_the_users(site):
    Trial(site, Setup(HOST + f"nft add element inet filter allowed4 {{ {STRANGER[4]} }}"))
    said = site.admin("GET", f"/v1/why?endpoint=host&target={STRANGER[4]}")
    assert said["fine"]
    assert "your own element of the set inet filter allowed4" in said["answer"]
    assert "your own" not in site.admin("GET", f"/v1/why?endpoint=host&target={ALLOWED[4]}")["answer"]

    site.router.run("nft", "insert rule inet filter output tcp dport 22 drop")
    said = site.admin("GET", f"/v1/why?endpoint=host&target={STRANGER[4]}:22")
    assert not said["fine"]
    assert "your own element of the set inet filter allowed4, but the chain" in said["answer"]


@pytest.mark.parametrize(
    ("rules", "has_note"),
    [
        ('log prefix "refused: " group 53', True),
        ('log prefix "refused: " group 53; log group 53', False),
        ('log prefix "refused: "', False),
    ],
)
def test_a_report_with_a_prefix_gets_a_note(site, rules, has_note):
    Trial(site, Setup(by_hand(f"{BASICS}; {QUERIES}; {SETS}; {rules}")))
    notes = [each for each in site.admin("GET", "/v1/status")["findings"] if each["severity"] == "note"]
    assert any("without a prefix" in note["message"] for note in notes) == has_note
