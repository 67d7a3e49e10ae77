"""The findings about the user's own rules, and `why`, are compared with what real packets meet."""

import json
import re
import select
import socket
from contextlib import contextmanager, suppress
from itertools import count, product
from typing import NamedTuple

import pytest
from helpers import needs
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.home import document
from helpers.router.own_rulesets import (
    ALLOWLIST,
    BASICS,
    BOTH,
    CLOSED,
    JOBS,
    OPEN,
    QUERIES,
    RIGHT,
    SETS,
    UPSTREAM,
    WRONG,
    Ruleset,
    by_hand,
    lines_for_file,
)

from dnsproxy.firewall import rule_lines

pytestmark = pytest.mark.kernel

ALLOWED = {4: "198.51.100.10", 6: "2001:db8:1::10"}
STRANGER = {4: "198.51.100.77", 6: "2001:db8:1::77"}
ZONE = f"www A {ALLOWED[4]}\nwww6 AAAA {ALLOWED[6]}\nextra A 198.51.100.11"
ZONE += f"\nboth A {ALLOWED[4]}\nboth AAAA {ALLOWED[6]}"
NAMES = {4: "www.example.com", 6: "www6.example.com"}
SELECTORS = {"host": {"reserved:host": ""}, "client": {"app": "client"}}
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
ANY_PORT = 31_337
SOURCE_PORTS = count(20_000)  # With that of an earlier packet, a new one would count as established.
# tests/system/test_firewalld.py runs these two commands with the real ufw.
UFW = """ufw() {
    case "$*" in
    "allow out on world to any port 443 proto tcp") rule="user-output -o world -p tcp --dport 443";;
    "route allow in on client out on world from "*" to any port 443 proto tcp")
        case "${10}" in *:*) tool=ip6tables chain=ufw6;; *) tool=iptables chain=ufw;; esac
        $tool -A $chain-before-forward -i client -o world -s "${10}" -p tcp --dport 443 -j ACCEPT; return;;
    *) return 1;;
    esac
    iptables -A ufw-$rule -j ACCEPT && ip6tables -A ufw6-$rule -j ACCEPT
}
"""


@contextmanager
def network():
    with sites.site() as site:
        site.router.route("default", "192.0.2.53")
        site.router.route("default", "2001:db8:53::53")
        site.client.batch([f"link set router address {sites.SAMPLE_MAC}"])
        site.nsd({"example.com": ZONE} | sites.ROOT_ZONE)
        yield site


@pytest.fixture(scope="module")
def shared_site():
    with network() as site:
        site.write(listen=["127.0.0.1:53", "10.1.0.1:53"], upstream=sites.asking_the_proxy(site))
        site.amend(sets={"with_ports": [*ALLOWLIST, *JOBS]})
        site.start()
        yield site


@pytest.fixture
def own_site():
    with network() as site:
        yield site


def policy(endpoint="host", sets=BOTH, name="names", **spec):
    spec = {"allow": list(NAMES.values())} | ({"set": list(sets)} if sets else {}) | spec
    return document("EgressPolicy", name, endpointSelector={"matchLabels": SELECTORS[endpoint]}, **spec)


def load(site, ruleset, text=None):
    """Put a ruleset in force, with a policy that fills its sets."""
    site.router.run("nft", "flush ruleset")
    site.router.run("sh", "-ec", ruleset.script)
    client = document("Endpoint", "client", **ruleset.client)
    (site.policies / "endpoints.yaml").write_text(client)
    (site.policies / "policy.yaml").write_text(text or policy(ruleset.endpoint, ruleset.sets))
    site.admin("POST", "/v1/reload")
    wait_for(lambda: sites.ask_admin(site.directory / "admin.sock", "POST", "/v1/sets/resync")[0] == 200)


def resolve(site, endpoint):
    machine, server = (site.router, "127.0.0.1") if endpoint == "host" else (site.client, "10.1.0.1")
    for version, kind in ((4, "A"), (6, "AAAA")):
        assert machine.run("dig", "+short", f"@{server}", NAMES[version], kind).stdout.split() == [
            ALLOWED[version]
        ]


class Probe(NamedTuple):
    address: str
    port: int
    kind: int = TCP
    mark: int = 0


def arrives(site, machine, probe):
    """Send one packet, and tell whether the world gets it."""
    family = socket.AF_INET6 if ":" in probe.address else socket.AF_INET
    protocol = socket.IPPROTO_TCP if probe.kind == TCP else socket.IPPROTO_UDP
    source_port = next(SOURCE_PORTS)
    with (
        site.world.call(lambda: socket.socket(family, socket.SOCK_RAW, protocol)) as observer,
        machine.call(lambda: socket.socket(family, probe.kind | socket.SOCK_NONBLOCK)) as sender,
    ):
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, probe.mark)
        sender.bind(("", source_port))
        with suppress(OSError):
            sender.connect((probe.address, probe.port))
            sender.send(b"probe")
        # Once the neighbours are known, a packet crosses the veth pairs before the call returns.
        start = 20 if family == socket.AF_INET else 0
        while select.select([observer], [], [], 0.05)[0]:
            if int.from_bytes(observer.recv(2000)[start : start + 2]) == source_port:
                return True
    return False


def know_neighbours(site):
    site.router.run("nft", "flush ruleset")
    for machine, address in product((site.router, site.client), STRANGER.values()):
        wait_for(lambda: arrives(site, machine, Probe(address, ANY_PORT)), "the way to the world")  # noqa: B023


def machine_of(site, ruleset):
    return site.router if ruleset.endpoint == "host" else site.client


def versions_of(ruleset):
    return (4,) if len(ruleset.sets) == 1 else (4, 6)


def real_faults(site, ruleset):
    """Return the codes of the findings that real packets call for."""
    if not arrives(site, site.router, Probe("192.0.2.53", 53, UDP, mark=53)):
        return {UPSTREAM}  # No name resolves, so the sets stay empty.
    resolve(site, ruleset.endpoint)
    machine, faults = machine_of(site, ruleset), set()
    for address, kind in product(STRANGER.values(), (TCP, UDP)):
        if arrives(site, machine, Probe(address, ANY_PORT, kind)):
            faults.add(OPEN)
    for version in versions_of(ruleset):
        if not arrives(site, machine, Probe(ALLOWED[version], ruleset.port)):
            faults.add(CLOSED)
    return faults


def findings(site):
    return site.admin("GET", "/v1/status")["findings"]


def alarms(site):
    return [finding for finding in findings(site) if finding["severity"] != "note"]


def follow_advice(site):
    """Add the lines for the user's file, if there are any, and paste the fixes that remain."""
    for finding in alarms(site):
        site.router.run("nft", "-f", "-", stdin=lines_for_file(finding["fix"]))
    for finding in alarms(site):
        site.router.run("sh", "-ec", UFW + finding["fix"])


def why(site, target, endpoint="host"):
    return site.admin("GET", f"/v1/why?endpoint={endpoint}&target={target}")


def assert_why_agrees(site, ruleset):
    for version, port in product(versions_of(ruleset), (ruleset.port, ANY_PORT)):
        for address in (ALLOWED[version], STRANGER[version]):
            target = f"[{address}]:{port}"
            said = why(site, target, ruleset.endpoint)
            assert said["fine"] == arrives(site, machine_of(site, ruleset), Probe(address, port)), (
                target,
                said,
            )


@pytest.fixture
def site(shared_site):
    know_neighbours(shared_site)
    with shared_site.serve(443), shared_site.serve(5432), shared_site.serve(ANY_PORT):
        yield shared_site


def cases(rulesets, *, is_knowable=True):
    return [pytest.param(each, id=name) for name, each in rulesets.items() if each.is_knowable == is_knowable]


@pytest.mark.parametrize("ruleset", cases(RIGHT))
def test_right_rules_raise_no_alarm(site, ruleset):
    needs.programs("iptables")
    load(site, ruleset)
    assert real_faults(site, ruleset) == set()
    assert findings(site) == []
    headline = site.admin("GET", "/v1/status")["headline"]
    assert headline["meaning"] == f"your firewall rules restrict default/{ruleset.endpoint}"
    assert_why_agrees(site, ruleset)
    by_name = why(site, NAMES[4], ruleset.endpoint)
    assert f"accept it on port {ruleset.port}/tcp" in by_name["answer"]


@pytest.mark.parametrize("ruleset", cases(WRONG))
def test_wrong_rules_get_a_finding_whose_fix_works(site, ruleset):
    needs.programs("iptables")
    load(site, ruleset)
    assert real_faults(site, ruleset) == set(ruleset.faults)
    (finding,) = alarms(site)
    assert (finding["code"], finding["severity"]) == (*ruleset.faults, "critical")
    assert ruleset.chain in finding["message"]
    assert site.admin("GET", "/v1/status")["headline"]["tone"] == "bad"
    if UPSTREAM not in ruleset.faults:
        assert_why_agrees(site, ruleset)

    follow_advice(site)
    assert real_faults(site, ruleset) == set()
    assert findings(site) == []


@pytest.mark.parametrize(("versions", "left_open"), [((4,), ["6"]), ((6,), ["4"]), ((4, 6), [])])
def test_the_lines_for_a_network_say_which_ip_version_they_leave_open(site, versions, left_open):
    ruleset = next(each for each in WRONG.values() if each.endpoint == "client" and OPEN in each.faults)
    networks = [each for each in ruleset.client["addresses"] if (6 if ":" in each else 4) in versions]
    load(site, ruleset._replace(client={"addresses": networks}))
    (finding,) = alarms(site)
    assert re.findall(r"this leaves IPv(.) open", finding["fix"]) == left_open


@pytest.mark.parametrize("ruleset", cases(WRONG, is_knowable=False))
def test_what_cannot_be_known_is_not_claimed(own_site, ruleset):
    site = own_site  # A table of iptables-legacy stays for good.
    needs.programs("iptables-legacy")
    know_neighbours(site)
    site.write(listen=["127.0.0.1:53"], upstream=sites.asking_the_proxy(site))
    site.amend(sets={"with_ports": list(ALLOWLIST)})
    site.start()
    load(site, ruleset)
    assert real_faults(site, ruleset) == set(ruleset.faults)
    assert [(each["code"], each["severity"]) for each in findings(site)] == [("rules-unknown", "note")]
    assert "cannot tell" in site.admin("GET", "/v1/status")["headline"]["meaning"]
    assert "cannot tell" in str(why(site, f"{STRANGER[4]}:443")["details"])


def command(site, *words):
    done = site.dnsproxy(*words, "--config", site.config, check=False)
    return done.returncode, " ".join(done.stdout.split())


def test_status_and_doctor_agree_on_the_severities(own_site):
    site = own_site
    site.write(listen=["127.0.0.1:53"], upstream=sites.asking_the_proxy(site))
    site.start()
    load(
        site, WRONG["nothing refuses the rest"], policy() + policy(sets=(), name="more", allow=["extra.test"])
    )
    found = {(each["code"], each["severity"]) for each in findings(site)}
    assert found == {(OPEN, "critical"), ("name-in-no-set", "error")}
    code, text = command(site, "status")
    assert code == 1
    assert "SETS ONLY: your firewall rules let default/host reach any address" in text
    by_doctor = json.loads(command(site, "doctor", "-o", "json")[1])
    assert found <= {(each["code"], each["severity"]) for each in by_doctor}


ONLY_FILLING = {
    "mode: sets": policy(mode="sets"),
    "audit": policy(mode="audit"),
    "0.5.0": policy(sets=(), allow=[{"name": NAMES[4], "set": list(BOTH)}], resolve=["*"]),
}


@pytest.mark.parametrize("text", ONLY_FILLING.values(), ids=ONLY_FILLING)
def test_sets_that_restrict_nothing_get_only_the_finding_about_queries(site, text):
    for name in ("nothing refuses the rest", "the reject stands before the sets"):
        load(site, WRONG[name], text)
        assert findings(site) == []
    load(site, WRONG["the queries are forgotten"], text)
    assert [finding["code"] for finding in findings(site)] == [UPSTREAM]

    load(site, Ruleset(by_hand("", "accept")), text)
    assert "dnsproxy blocks nothing" in site.admin("GET", "/v1/status")["headline"]["meaning"]
    assert "names are blocked" not in why(site, STRANGER[4])["answer"]


@pytest.mark.parametrize("version", [4, 6])
def test_why_names_the_endpoint_that_has_put_an_address_into_a_shared_set(site, version):
    of_client = policy("client", name="more")
    load(site, Ruleset(by_hand(f"{BASICS}; {QUERIES}; {SETS}")), policy(allow=["a.test"]) + of_client)
    site.router.run("nft", "insert rule inet filter output oifname client accept")
    resolve(site, "client")

    assert arrives(site, site.router, Probe(ALLOWED[version], 443))
    assert why(site, f"[{ALLOWED[version]}]:443")["answer"].endswith(
        f": default/client may use {NAMES[version]}, which has put it into the set inet filter "
        f"allowed{version}, and your rules accept it on port 443/tcp"
    )


def test_why_blames_no_set_that_is_meant_for_another_endpoint(site):
    theirs = "set theirs { type ipv4_addr; }"
    rules = by_hand(f"{BASICS}; {QUERIES}; oifname client accept; tcp dport 443 accept; {SETS}", more=theirs)
    of_client = policy("client", sets=["4#inet#filter#theirs"], name="more", allow=[NAMES[4]])
    load(site, Ruleset(rules), policy(allow=["a.test"]) + of_client)
    assert site.client.run("dig", "+short", "@10.1.0.1", NAMES[4]).stdout.split() == [ALLOWED[4]]
    assert "none of its sets, but your rules accept" in why(site, f"{ALLOWED[4]}:443")["answer"]


@pytest.mark.parametrize(
    ("client", "who", "version", "match"),
    [
        ({"addresses": ["10.1.0.0/24"]}, "10.1.0.5", 4, "ip saddr 10.1.0.5"),
        ({"addresses": ["10.1.0.0/24"]}, "client", 4, "ip saddr 10.1.0.0/24"),
        ({"addresses": ["10.1.0.5"]}, "client", 4, "ip saddr 10.1.0.5"),
        ({"addresses": ["10.1.0.0/24", "fd00:1::/64"]}, "10.1.0.5", 6, f"ether saddr {sites.SAMPLE_MAC}"),
        ({"macs": [sites.SAMPLE_MAC]}, sites.SAMPLE_MAC, 4, f"ether saddr {sites.SAMPLE_MAC}"),
    ],
    ids=["a machine in a network", "a network", "a machine", "the other IP version", "a MAC address"],
)
def test_the_rule_that_why_gives_for_an_address_is_for_that_client_alone(site, client, who, version, match):
    rules = by_hand(f"ct state established accept; {SETS}", hook="forward")
    load(site, Ruleset(rules, endpoint="client", client=client))
    site.client.run("dig", "@10.1.0.1", NAMES[4])
    found = why(site, f"[{STRANGER[version]}]:443", who)
    rule, chain = re.search("with `(.*)` at the start of the chain (.*)", found["advice"]).groups()
    assert found["nft-rule"] == {"text": rule, "place": f"at the start of the chain {chain}"}
    assert re.fullmatch(f"{match} ip6? daddr {STRANGER[version]} tcp dport 443 accept", rule)

    assert not arrives(site, site.client, Probe(STRANGER[version], 443))
    site.router.run("nft", f"insert rule {chain} {rule}")
    assert arrives(site, site.client, Probe(STRANGER[version], 443))


def test_why_names_every_chain_that_refuses_an_address(site):
    second = "chain second { type filter hook output priority 5; tcp dport 443 reject; }"
    load(site, Ruleset(by_hand(f"{BASICS}; {QUERIES}; {SETS}", more=second)))
    advice = why(site, f"{STRANGER[4]}:443")["advice"]
    for chain in re.findall(r"the chain (\w+ \w+ \w+)", advice):
        site.router.run("nft", f"insert rule {chain} {advice.split('`')[1]}")
    assert arrives(site, site.router, Probe(STRANGER[4], 443))


def test_why_does_not_try_for_a_client_what_the_rules_refuse_to_this_host(site):
    forward = "chain forward { type filter hook forward priority 0; policy drop; ct state established accept;"
    forward += f" ip daddr {STRANGER[4]} accept; {SETS}; }}"
    rules = by_hand(f"{BASICS}; {QUERIES}; {SETS}; reject", more=forward)
    load(site, Ruleset(rules), policy() + policy("client", name="more"))
    said = why(site, f"{STRANGER[4]}:443", "client")
    assert arrives(site, site.client, Probe(STRANGER[4], 443))
    assert said["fine"], said


@pytest.mark.parametrize(("sets", "is_fault"), [(BOTH, True), (BOTH[:1], False)], ids=["both", "only IPv4"])
def test_why_judges_a_name_in_each_ip_version_whose_set_has_it(site, sets, is_fault):
    rules = by_hand(
        f"{BASICS}; {QUERIES}; ip daddr @allowed4 accept; ip6 daddr @allowed6 tcp dport 22 accept"
    )
    load(site, Ruleset(rules), policy(sets=sets, allow=["both.example.com"]))
    site.router.run("dig", "@127.0.0.1", "both.example.com", "A", "both.example.com", "AAAA")
    said = why(site, "both.example.com:443")
    assert not arrives(site, site.router, Probe(ALLOWED[6], 443))
    assert (said["fine"], "refuses it over IPv6 on port 443/tcp" in said["answer"]) == (
        not is_fault,
        is_fault,
    )
    if is_fault:
        site.router.run("sh", "-ec", said["advice"])
        assert arrives(site, site.router, Probe(ALLOWED[6], 443))


def test_why_tries_no_other_ip_version_whose_twin_has_the_name_for_another_port(site):
    twins = (f"set allowed{n}_ports {{ type ipv{n}_addr . inet_proto . inet_service; }}" for n in (4, 6))
    rules = by_hand(f"{BASICS}; {QUERIES}; ip daddr {ALLOWED[4]} accept; {SETS}", more="\n".join(twins))
    rules = rules.replace("table inet filter", "table inet allowlist")
    load(site, Ruleset(rules), policy(sets=ALLOWLIST, allow=["both.example.com:22"]))
    site.router.run("dig", "@127.0.0.1", "both.example.com", "A", "both.example.com", "AAAA")
    assert arrives(site, site.router, Probe(ALLOWED[4], 443))
    assert "your rules accept it" in why(site, "both.example.com:443")["answer"]


@pytest.mark.parametrize("networks", [["10.1.0.0/25", "10.2.0.0/25"], ["0.0.0.0/0"]], ids=["two", "all"])
def test_why_says_if_its_rule_for_an_address_admits_every_sender(site, networks):
    rules = by_hand(f"ct state established accept; {SETS}", hook="forward")
    load(site, Ruleset(rules, endpoint="client", client={"addresses": networks}))
    assert "admits every sender" in why(site, f"{STRANGER[4]}:443", "client")["advice"]


def test_the_rule_that_why_gives_does_not_match_the_mac_address_of_a_repeater(own_site):
    site = own_site
    site.write(listen=["10.1.0.1:53"])
    site.client.batch(["address add 10.1.0.6/24 dev router"])
    site.start()
    rules = by_hand(f"ct state established accept; {SETS}", hook="forward")
    load(site, Ruleset(rules, endpoint="client", client={"addresses": ["10.1.0.0/24", "fd00:1::/64"]}))
    for source in "10.1.0.5", "10.1.0.6":
        site.client.run("dig", "-b", source, "@10.1.0.1", NAMES[4])

    def rule():
        return why(site, f"[{STRANGER[6]}]:443", "10.1.0.5")["nft-rule"]

    wait_for(lambda: rule()["text"] == f"ip6 daddr {STRANGER[6]} tcp dport 443 accept")
    assert "admits every sender" in rule()["place"]


def test_an_exception_for_https_is_no_fault_but_is_told(site):
    load(site, Ruleset(by_hand(f"{BASICS}; {QUERIES}; tcp dport 443 accept; {SETS}")))
    assert [(each["code"], each["severity"]) for each in findings(site)] == [("rules-exception", "note")]
    assert site.admin("GET", "/v1/status")["headline"]["meaning"].endswith("except on port 443")
    assert "but your rules accept it on port 443/tcp" in why(site, f"{STRANGER[4]}:443")["answer"]


@pytest.mark.parametrize(
    "rules",
    [
        f"{BASICS}; {QUERIES}; meta skuid != 4711 accept; {SETS}",
        f"{BASICS}; {QUERIES}; {SETS.replace('accept', 'meta skuid 4711 accept')}",
    ],
)
def test_rules_for_one_user_raise_no_alarm(site, rules):
    load(site, Ruleset(by_hand(rules)))
    assert [finding["code"] for finding in findings(site)] == ["rules-unknown"]


def test_the_fix_of_why_opens_one_port_for_the_sets(site):
    load(site, RIGHT["narrowed to a database"])
    said = why(site, f"{NAMES[4]}:443")
    assert "the chain inet filter output refuses it on port 443/tcp" in said["answer"]
    site.router.run("sh", "-ec", said["advice"])
    probes = Probe(ALLOWED[4], 443), Probe(ALLOWED[4], ANY_PORT), Probe(STRANGER[4], 443)
    assert [arrives(site, site.router, probe) for probe in probes] == [True, False, False]


def test_the_fix_for_an_open_host_keeps_dhcp_and_redirected_queries(site):
    redirect = rule_lines.redirecting_chain("inet", 53)
    load(site, Ruleset(by_hand(SETS, policy="accept", more=redirect)))
    follow_advice(site)
    assert findings(site) == []
    assert site.router.run("dig", "+short", "@192.0.2.53", NAMES[4]).stdout.split() == [ALLOWED[4]]
    with site.router.call(lambda: socket.socket(socket.AF_INET, UDP)) as renewal:
        renewal.bind(("", 68))
        assert renewal.sendto(b"request", (STRANGER[4], 67))  # A refusal raises PermissionError.


def test_a_dormant_table_is_named(site):
    ruleset = Ruleset(by_hand(f"{BASICS}; {QUERIES}; {SETS}", more="flags dormant"))
    load(site, ruleset)
    (finding,) = findings(site)
    assert "is dormant" in finding["message"]
    assert "flags dormant" in site.router.run("sh", "-ec", finding["fix"]).stdout
    assert real_faults(site, ruleset) == {OPEN}


def test_a_restricted_host_beside_our_firewall_is_not_outside(own_site):
    site, right = own_site, RIGHT["a default of drop"]
    site.write(
        listen=["127.0.0.1:53", "10.1.0.1:53"],
        firewall={"inside": ["client"]},
        upstream=sites.asking_the_proxy(site),
    )
    site.start()
    load(site, right)
    _, text = command(site, "status")
    assert "ENFORCING: the firewall filters its clients; your firewall rules restrict default/host" in text
    assert "1 left to your own rules" in text
    assert "outside" not in text

    load(site, right, policy() + policy(sets=("allowed4",), name="more", allow=["extra.example.com"]))
    assert [finding["code"] for finding in alarms(site)] == ["name-in-no-set"]
    assert "in none of your sets" in why(site, "extra.example.com")["answer"]

    load(site, right, policy(sets=()))  # Our own chains use the host's sets too, which means nothing.
    assert [finding["code"] for finding in alarms(site)] == ["only-dns-filtered"]

    load(site, right)
    site.router.run("nft", "delete chain inet filter output")
    (finding,) = alarms(site)
    assert finding["message"] == "no firewall rule uses the sets of default/host, so it can reach any address"


@pytest.mark.parametrize("sets", [(), ("allowed4",)], ids=["no set", "a bare name"])
def test_a_name_that_fills_none_of_the_sets_is_reported(site, sets):
    ruleset, extra = RIGHT["a default of drop"], Probe("198.51.100.11", 443)
    load(site, ruleset, policy() + policy(sets=sets, name="more", allow=["extra.example.com"]))
    said = why(site, "extra.example.com")
    assert not arrives(site, site.router, extra)
    assert said["answer"] == "default/host may resolve extra.example.com, but it is in none of your sets"
    (finding,) = [each for each in findings(site) if each["code"] == "name-in-no-set"]
    code, checked = command(site, "check")
    assert code == 0
    line = f"set: {json.dumps(BOTH)}"
    for text in (f"{finding['message']} {finding['fix']}", checked, f"{said['answer']} {said['advice']}"):
        assert "extra.example.com" in text
        assert line in text

    load(site, ruleset, policy() + policy(name="more", allow=["extra.example.com"]))
    assert why(site, "extra.example.com")["fine"]
    assert arrives(site, site.router, extra)
    assert findings(site) == []


def test_a_list_without_a_set_is_reported_once(site):
    names = site.policies / "names.txt"
    names.write_text("".join(f"n{number}.example.com\n" for number in range(5_000)))
    load(
        site,
        RIGHT["a default of drop"],
        policy() + policy(sets=(), name="more", allow=[{"file": names.name}]),
    )
    (finding,) = alarms(site)
    assert "names.txt:1:" in finding["message"]
    assert "n0.example.com, but its addresses go into none of your sets" in finding["message"]


@pytest.mark.parametrize("name", ["the queries are forgotten", "another mark"])
def test_why_names_the_chain_that_keeps_a_name_from_resolving(own_site, name):
    site, ruleset = own_site, WRONG[name]  # A daemon that has had an answer would count as established.
    site.router.run("sh", "-ec", ruleset.script)
    site.write(policy(sets=ruleset.sets), listen=["127.0.0.1:53"], upstream={"attempt": 0.5, "timeout": 1.0})
    site.start()
    said = why(site, NAMES[4])
    assert f"gets no answer: the chain {ruleset.chain}" in said["answer"]
    site.router.run("sh", "-ec", said["advice"])
    wait_for(lambda: why(site, NAMES[4])["answer"].endswith("accept it on port 443/tcp"), "an answer")


@pytest.mark.parametrize(
    "servers", [["192.0.2.53"], ["192.0.2.53", "2001:db8:53::53"]], ids=["all", "one of two"]
)
def test_a_cached_name_is_not_fine_if_the_rules_refuse_the_queries_to_all_servers(own_site, servers):
    site, ruleset = own_site, RIGHT["a default of drop"]
    site.router.run("sh", "-ec", ruleset.script)
    site.write(policy(sets=ruleset.sets), listen=["127.0.0.1:53"], upstream={"servers": servers})
    site.start()
    resolve(site, "host")
    assert "accept it on port 443/tcp" in why(site, NAMES[4])["answer"]

    chain = "chain output { type filter hook output priority -10; ip daddr 192.0.2.53 reject; }"
    site.router.run("nft", f"table inet more {{ {chain}; }}")
    said = why(site, NAMES[4])

    has_other_server = len(servers) > 1
    assert ("still resolves, but that will not last" in said["answer"]) != has_other_server
    assert ("accept it on port 443/tcp" in said["answer"]) == has_other_server


@pytest.mark.parametrize("allow", ["", "allow: []"], ids=["only a denial", "no allowed name"])
def test_a_denial_fails_if_the_rules_admit_by_a_set_that_its_file_does_not_name(own_site, allow):
    site, name = own_site, "4#inet#mine#allowed"
    site.write(listen=["127.0.0.1:53", "10.1.0.1:53"], upstream=sites.asking_the_proxy(site))
    (site.policies / "endpoints.yaml").unlink()
    (site.policies / "policy.yaml").write_text(
        f"clients: [host]\nmode: sets\nset: '{name}'\nallow: [{NAMES[4]}]"
    )
    (site.policies / "tv.yaml").write_text(f"clients: [10.1.0.5]\ndeny: [{ALLOWED[4]}]\n{allow}")
    know_neighbours(site)
    rules = """table inet mine {
        set allowed { type ipv4_addr; }
        chain forward { type filter hook forward priority 0; policy drop; ct state established accept
            ip daddr @allowed accept; }
    }"""
    site.router.run("nft", rules)
    site.start()

    def leaks():
        found = [each for each in findings(site) if f"through the shared set {name}" in each["message"]]
        return [(each["severity"], each["subject"].rpartition("/")[2]) for each in found]

    assert leaks() == [("critical", "tv.yaml")]
    assert site.router.run("dig", "+short", "@127.0.0.1", NAMES[4]).stdout.split() == [ALLOWED[4]]
    assert arrives(site, site.client, Probe(ALLOWED[4], 443))
    assert command(site, "status")[0] == 1

    site.router.run("nft", f"insert rule inet mine forward ip daddr {ALLOWED[4]} drop")
    assert not arrives(site, site.client, Probe(ALLOWED[4], 443))
    wait_for(lambda: not leaks(), "the next look at the rules")
