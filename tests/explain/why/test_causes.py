"""Every cause why a client cannot reach a target, each with the facts that bring it about."""

from __future__ import annotations

import pytest

from dnsproxy.errors import Finding
from dnsproxy.explain.entries.homes import Home, policy_of
from dnsproxy.explain.status.findings import UPSTREAM
from dnsproxy.explain.status.outsiders import Outsider
from dnsproxy.explain.why.causes import CAUSES, explain, rule_evidence
from dnsproxy.explain.why.facts import Facts, MissedSet, Reply, Shortage, freedom, policy_facts
from dnsproxy.explain.why.surroundings import Obstacle
from dnsproxy.explain.why.targets import Target, read_client, read_target
from dnsproxy.proxy.budget import USED_UP
from dnsproxy.rules.ports import Check
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.addresses import from_text as address
from dnsproxy.wire.names import from_text as name

HTTPS, OTHER = (6, 443), (6, 8443)
FOUND = Reply("NOERROR", (address("192.0.2.1"),))
OPEN = {"name": "api.example.com", "address": "192.0.2.1", "opens": frozenset({HTTPS}), "reply": FOUND}

CASES = {
    "_unknown_client": ({"known": False}, "default/ci is an unknown client"),
    "_not_in_force": (
        {**OPEN, "trouble": "there is no interface br0: mend `inside`"},
        "the firewall is not active: there is no interface br0",
    ),
    "_outside_firewall": (
        {**OPEN, "outside": Outsider("default/ci", address("10.2.0.7"), "vlan2").finding()},
        "default/ci is outside the firewall: 10.2.0.7 is behind the interface vlan2",
    ),
    "_rules_not_loaded": (
        {**OPEN, "unloaded": "the kernel refused a rule", "reply": Reply("SERVFAIL")},
        "default/ci is closed because the kernel refused a rule",
    ),
    "_same_link": (
        {"address": "192.0.2.1", "by_address": True, "link": "br0", "barred": "EgressPolicy default/ci"},
        "nothing here blocks 192.0.2.1 for default/ci: both are on br0, and reach each other directly",
    ),
    "_other_namespace": (
        {**OPEN, "denied": "no rule allows this name", "stray": "EgressPolicy shop/ci (ci.yaml:7)"},
        "api.example.com is denied to default/ci: the policy that allows it is in another namespace",
    ),
    "_own_element": (
        {**OPEN, "own_element": "inet filter allowed4", "obstacle": Obstacle("a chain refuses it", "nft")},
        "192.0.2.1 is your own element of the set inet filter allowed4, but a chain refuses it",
    ),
    "_denied": (
        {**OPEN, "denied": "no rule allows this name", "reply": None},
        "api.example.com is denied to default/ci: no rule allows this name",
    ),
    "_full_set": (
        {**OPEN, "failing": "set inet x is full (size 1)", "reply": Reply("SERVFAIL")},
        "api.example.com is closed to default/ci: set inet x is full (size 1)",
    ),
    "_name_of_docker_host": (
        {"name": "host.docker.internal", "home": Home.LABEL, "reply": Reply("NXDOMAIN")},
        "default/ci cannot resolve host.docker.internal",
    ),
    "_dns_loop": (
        {**OPEN, "reply": Reply("NXDOMAIN"), "loop": ("a DNS loop", "Exempt the proxy")},
        "api.example.com gets no answer because of a DNS loop",
    ),
    "_no_such_service": (
        {**OPEN, "name": "db.shop.svc.cluster.local", "home": Home.CLUSTER, "reply": Reply("NXDOMAIN")},
        "db.shop.svc.cluster.local does not exist: the cluster's DNS",
    ),
    "_in_no_named_set": (
        {**OPEN, "sets_only": True, "named_sets_only": True, "down": "refused"},
        "default/ci may resolve api.example.com, but it is in none of your sets",
    ),
    "_no_such_name": ({**OPEN, "reply": Reply("NXDOMAIN")}, "api.example.com does not exist"),
    "_wrong_signature": (
        {**OPEN, "reply": Reply("SERVFAIL", bogus=True)},
        "api.example.com gets no answer: DNSSEC validation fails at the upstream server",
    ),
    "_over_budget": (
        {
            **OPEN,
            "reply": Reply("SERVFAIL", reason=USED_UP),
            "shortage": Shortage(512, "now", "budget: 1024"),
        },
        "api.example.com gets no answer: default/ci has used up its DNS budget of 512 bytes an hour",
    ),
    "_no_answer": (
        {**OPEN, "reply": Reply("SERVFAIL"), "servers": ("[2001:db8::1]:53", "192.0.2.53:53")},
        "api.example.com gets no answer: the upstream server returns SERVFAIL ([2001:db8::1]:53, ",
    ),
    "_private_address": (
        {**OPEN, "private": "10.1.2.3"},
        "api.example.com leads to the private address 10.1.2.3, which no rule permits",
    ),
    "_on_blocklist": (
        {
            **OPEN,
            "private": "0.0.0.0",
            "more_private": ("::",),
            "reply": Reply(),
            "servers": ("10.0.0.53:53",),
        },
        "the upstream server blocks api.example.com: it returns 0.0.0.0",
    ),
    "_no_address": ({**OPEN, "reply": Reply()}, "api.example.com exists, but has no address"),
    "_cannot_check": (
        {**OPEN, "needs_name": True, "cannot_check": "this kernel has no netfilter queue"},
        "api.example.com is closed to default/ci: this kernel has no netfilter queue",
    ),
    "_no_server_name": (
        {**OPEN, "needs_name": True, "showed_no_name": True, "tried": True},
        "default/ci showed no server name to 192.0.2.1",
    ),
    "_was_reset": (
        {**OPEN, "needs_name": True, "tried": True, "reset": "3 min ago", "reset_reason": "it was idle"},
        "default/ci may connect to api.example.com, but the name check reset a connection 3 min ago: it was",
    ),
    "_quic": (
        {**OPEN, "port": (17, 443), "checked": {443: [Check.TLS]}, "allowed": False},
        "api.example.com is closed to default/ci on port 443/udp: its rule checks the server name",
    ),
    "_name_leads_elsewhere": (
        {**OPEN, "wrong_name": True, "allowed": False},
        "default/ci may not show the server name api.example.com at 192.0.2.1",
    ),
    "_other_family": (
        {**OPEN, "address": "2001:db8::1", "unreachable": True},
        "api.example.com has an IPv6 address only, and default/ci has none",
    ),
    "_denied_alias": (
        {**OPEN, "alias": "cdn.example.net"},
        "api.example.com is an alias of cdn.example.net, which default/ci also looks up, but is denied",
    ),
    "_barred": (
        {**OPEN, "barred": "EgressPolicy default/ci spec.egressDeny[0] (ci.yaml:7)"},
        "192.0.2.1 is denied to default/ci, whichever name leads there",
    ),
    "_guarded_backend": (
        {**OPEN, "allowed": False, "written": False, "guarded": "192.168.0.1"},
        "api.example.com is closed to default/ci: it leads to 192.168.0.1, and no name opens",
    ),
    "_no_name": (
        {"address": "192.0.2.1", "by_address": True},
        "192.0.2.1 is closed to default/ci: no name that it asked for is known to lead there",
    ),
    "_no_connection": (
        {**OPEN, "opens": frozenset()},
        "default/ci may resolve api.example.com, but not connect to it",
    ),
    "_wrong_port": (
        {**OPEN, "port": OTHER},
        "api.example.com is closed to default/ci on port 8443/tcp: its rule opens 443/tcp only",
    ),
    "_only_looked_up": (
        {"name": "_dmarc.example.com"},
        "default/ci may look up _dmarc.example.com, which is not the name of a host",
    ),
    "_old_address": (
        {**OPEN, "closed": "3 min ago", "reason": "limit"},
        "192.0.2.1, an old address of api.example.com, was closed to default/ci 3 min ago, to make room",
    ),
    "_other_resolver": (
        {**OPEN, "tried": True, "asked": False},
        "default/ci got 192.0.2.1 elsewhere: it did not ask dnsproxy for api.example.com",
    ),
    "_too_many_elements": (
        {**OPEN, "written": False, "fitting_addresses": 8},
        "api.example.com is closed to default/ci at 192.0.2.1: one answer opens at most 4,096 set elements",
    ),
    "_not_written": (
        {**OPEN, "written": False, "by_address": True},
        "192.0.2.1 (api.example.com) is closed to default/ci: 192.0.2.1 is not in the kernel's set yet",
    ),
    "_no_rule": ({**OPEN, "allowed": False}, "api.example.com is closed to default/ci: no rule opens it"),
    "_obstacle": (
        {**OPEN, "obstacle": Obstacle("forwarding is off", "sysctl")},
        "the policy lets default/ci reach api.example.com, but forwarding is off",
    ),
    "_never_seen": (
        {**OPEN, "silent": "10.1.0.5"},
        "default/ci may reach api.example.com, but was never seen",
    ),
    "_was_over_budget": (
        {**OPEN, "shortage": Shortage(512, "2 min ago", "budget: 1024")},
        "api.example.com got no answer 2 min ago: default/ci had used up its DNS budget",
    ),
    "_only_cached": (
        {**OPEN, "blocked_upstream": Finding(UPSTREAM, "error", "", "a chain refuses the queries", "nft")},
        "api.example.com still resolves, but that will not last: a chain refuses the queries",
    ),
    "_missed_set": (
        {**OPEN, "missed_set": MissedSet("192.0.2.1", "no set takes its IPv4 address", "# add a set")},
        "default/ci may resolve api.example.com, but no set takes its IPv4 address",
    ),
    "_server_down": (
        {**OPEN, "down": "Connection refused"},
        "nothing here blocks api.example.com, but the server accepts no connection: Connection refused",
    ),
    "_just_misses_sets": (
        {**OPEN, "free": "it has no policy", "near_set": ("**.example.com would", '- "**.example.com"')},
        "default/ci may resolve api.example.com, but it fills no set",
    ),
    "_unrestricted": (
        {**OPEN, "free": "it is in audit mode"},
        "nothing here blocks api.example.com for default/ci: it is in audit mode",
    ),
    "_not_asked": (
        {**OPEN, "asked": False},
        "default/ci may reach api.example.com, but has not asked dnsproxy",
    ),
    "_is_open": (OPEN, "default/ci may connect to api.example.com on 443/tcp"),
}
FINE = {
    "_just_misses_sets",
    "_was_reset",
    "_only_looked_up",
    "_never_seen",
    "_same_link",
    "_unrestricted",
    "_not_asked",
    "_is_open",
}


@pytest.mark.parametrize("cause", CAUSES, ids=lambda each: each.__name__)
def test_each_cause_answers_before_those_that_it_brings_about(cause):
    facts, answer = CASES[cause.__name__]
    found = explain(Facts(client="default/ci", **facts))
    assert found == cause(Facts(client="default/ci", **facts))
    assert found.answer.startswith(answer)
    assert found.advice
    assert found.fine is (cause.__name__ in FINE)


def test_on_the_same_link_a_denied_name_is_denied_and_a_server_may_be_down():
    near = OPEN | {"link": "br0"}
    assert (
        "is denied" in explain(Facts(client="default/ci", **near, denied="no rule allows this name")).answer
    )
    assert "accepts no connection" in explain(Facts(client="default/ci", **near, down="refused")).answer


def test_every_case_has_its_cause():
    assert {each.__name__ for each in CAUSES} == CASES.keys()


@pytest.mark.parametrize("server", ["tls://192.0.2.53:853#dns.example.com", "https://192.0.2.53:443"])
def test_an_encrypted_server_is_looked_at_by_the_doctor_because_dig_cannot(server):
    facts = OPEN | {"reply": Reply("SERVFAIL"), "servers": (server,)}
    assert explain(Facts(client="default/ci", **facts)).advice.startswith("dnsproxy doctor ")


def test_a_proposed_entry_keeps_the_ports_of_the_name():
    private = OPEN | {"private": "10.1.2.3", "place": "ci.yaml:7"}
    entry = (
        '- {name: "api.example.com", ports: [443/TCP], cidrs: ["10.1.2.3"]}   # under `allow` in ci.yaml:7'
    )
    assert explain(Facts(client="default/ci", **private)).advice == entry
    every = explain(Facts(client="default/ci", **private | {"opens": None})).advice
    assert every == entry.replace(" ports: [443/TCP],", "")


@pytest.mark.parametrize("asked", ["*.com", "**.com", "192.0.2.1", "a.test:8443", "https://a.test"])
def test_no_line_is_proposed_for_a_name_that_means_something_else_in_a_policy(asked):
    found = explain(Facts(client="default/ci", name=asked, denied="no rule allows this name"))
    assert found.advice.startswith("# it is not a valid name for a policy")


def test_a_rule_without_a_name_counts_more_than_the_names():
    facts = {
        **OPEN,
        "port": OTHER,
        "closed": "3 min ago",
        "written": False,
        "opened": "EgressPolicy default/ci",
    }
    found = explain(Facts(client="default/ci", **facts))
    assert found.answer == "default/ci may connect to api.example.com, allowed by EgressPolicy default/ci"


def test_a_private_address_is_no_obstacle_to_a_client_that_may_go_everywhere():
    free = {**OPEN, "private": "10.1.2.3", "free": "no policy restricts its connections"}
    assert explain(Facts(client="default/ci", **free)).fine
    stripped = {**free, "reply": Reply()}
    assert "private address" in explain(Facts(client="default/ci", **stripped)).answer


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("API.example.com.", Target(name=name("api.example.com"))),
        ("api.example.com:8443", Target(name=name("api.example.com"), port=OTHER)),
        ("api.example.com:53/udp", Target(name=name("api.example.com"), port=(17, 53))),
        ("https://api.example.com/v1?x=1", Target(name=name("api.example.com"), port=HTTPS)),
        ("http://192.0.2.1:8443/", Target(address=address("192.0.2.1"), port=OTHER)),
        ("192.0.2.1", Target(address=address("192.0.2.1"))),
        ("192.0.2.1:protocol-47", Target(address=address("192.0.2.1"), port=(47, 0))),
        ("192.0.2.1.", Target(name=name("192.0.2.1"))),
        ("https://a.test/b.example.com.", Target(name=name("https://a.test/b.example.com"))),
        ("2001:db8::443", Target(address=address("2001:db8::443"))),
        ("[2001:db8::1]:443", Target(address=address("2001:db8::1"), port=HTTPS)),
    ],
)
def test_a_target_is_read_as_people_write_it(text, target):
    assert read_target(text) == target


@pytest.mark.parametrize("text", ["10.0.0.256", "a..b", "a b", "a.test:443/xyz", "a.test:99999", ":", "a/b"])
def test_a_text_that_is_no_target_is_refused_with_a_reason(text):
    with pytest.raises(ValueError, match=r" (has|is|contains) |^invalid "):
        read_target(text)


DOCUMENTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [10.1.0.5]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec: {endpointSelector: {matchLabels: {app: ci}}, allow: ["a.test:80-82/TCP", b.test]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci, namespace: shop}
spec: {endpointSelector: {matchLabels: {app: ci}}, allow: ["c.test:443"]}
"""
SILENT = """
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: silent}
spec: {endpointSelector: {}, egressDeny: [{toPorts: [{ports: [{port: "53"}]}]}]}
"""


def test_the_policy_tells_which_names_are_denied_and_which_ports_open():
    table, policy = load([("ci.yaml", DOCUMENTS)])
    ci = table.named("ci")
    a, b, c, d = (policy_facts(policy, table, ci, name(f"{each}.test")) for each in "abcd")
    assert (a.denied, a.opens) == ("", {(6, 80), (6, 81), (6, 82)})
    assert (b.denied, b.opens) == ("", None)
    assert (c.denied, c.stray) == (
        "no rule allows this name",
        "EgressPolicy shop/ci spec.allow[0] (ci.yaml:15)",
    )
    assert (d.denied, d.stray) == ("no rule allows this name", "")
    assert (policy_of(policy, ci), policy_of(policy, table.host)) == (
        "ci.yaml:10",
        "an EgressPolicy that selects it",
    )
    assert list(rule_evidence(policy, ci, name("a.test"))) == [
        ("rule", "a.test opens 80-82/tcp (ci.yaml:10)")
    ]
    assert (freedom(policy, ci), freedom(policy, table.host)) == ("", "no policy restricts its connections")


def test_a_line_for_a_policy_of_cilium_is_proposed_for_an_egress_policy():
    table, policy = load([("ci.yaml", f"{DOCUMENTS}---{SILENT}")])
    assert policy_of(policy, table.named("ci")) == "ci.yaml:10"
    table, policy = load([("ci.yaml", f"{DOCUMENTS.partition('---')[0]}---{SILENT}")])
    assert policy_of(policy, table.named("ci")) == "an EgressPolicy that selects it"


@pytest.mark.parametrize(
    ("rules", "line"), [("  allow:\n  - a.test", 6), ("  allow: [a.test]", 6), ("  resolve: [a.test]", 4)]
)
def test_a_line_for_a_policy_names_the_place_of_allow_or_of_its_parent(rules, line):
    head = (
        "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: all}\nspec:\n  endpointSelector: {}\n"
    )
    table, policy = load([("ci.yaml", f"{head}{rules}\n---{DOCUMENTS.partition('---')[0]}")])
    assert policy_of(policy, table.named("ci")) == f"ci.yaml:{line}"


def test_a_rule_that_denies_dns_is_named_and_no_further_rule_proposed():
    table, policy = load([("ci.yaml", f"{DOCUMENTS}---{SILENT}")])
    facts = policy_facts(policy, table, table.named("ci"), name("a.test"))
    found = explain(Facts(client="default/ci", **vars(facts)))
    assert found.answer == "a.test is denied to default/ci: egressDeny covers the DNS port"
    assert found.advice == "# change CiliumNetworkPolicy default/silent spec.egressDeny[0] (ci.yaml:20)"


def test_a_client_is_found_by_name_and_by_address():
    table, _ = load([("ci.yaml", DOCUMENTS)])
    ci = table.named("ci")
    assert (
        read_client(table, "ci") is read_client(table, "default/ci") is read_client(table, "10.1.0.5") is ci
    )
    assert (read_client(table, "10.1.0.6"), read_client(table, "nobody")) == ("10.1.0.6", None)


@pytest.mark.parametrize(
    ("facts", "command"),
    [
        ({}, "nc -vz -- -x.test 443"),
        ({"port": (17, 7), "opens": None}, "nc -vzu -- -x.test 7"),
        ({"port": (1, 8), "opens": None}, "ping -c 1 -- -x.test"),
        ({"reply": Reply()}, "dig -q -x.test ANY"),
        ({"reply": Reply("SERVFAIL"), "servers": ("192.0.2.53:53",)}, "dig @192.0.2.53 -q -x.test"),
        ({"reply": Reply("SERVFAIL"), "servers": ("127.0.0.1:5335",)}, "dig @127.0.0.1 -p 5335 -q -x.test"),
        ({"reply": Reply("SERVFAIL"), "servers": ("[::1]:5335",)}, "dig @::1 -p 5335 -q -x.test"),
        ({"reply": Reply("SERVFAIL", bogus=True)}, "delv -q -x.test"),
        ({"reply": Reply(), "name": "a`id`.test"}, "dig 'a`id`.test' ANY"),
    ],
)
def test_a_name_stays_a_name_in_a_command(facts, command):
    found = explain(Facts(client="default/ci", **OPEN | {"name": "-x.test"} | facts))
    assert found.advice.startswith(f"{command}   #")


@pytest.mark.parametrize("facts", [{"denied": "no rule allows this name"}, {"opens": None}])
def test_a_port_that_is_guessed_is_called_a_guess(facts):
    assert "443 is a guess" in explain(Facts(client="default/ci", **OPEN | facts)).advice
    assert "guess" not in explain(Facts(client="default/ci", port=HTTPS, **OPEN | facts)).advice


def test_a_missing_service_is_not_blamed_on_the_upstream_server():
    facts = Facts(client="a/b", name="db.shop.svc.cluster.local", home=Home.CLUSTER, reply=Reply("NXDOMAIN"))
    assert explain(facts)[:2] == (
        "db.shop.svc.cluster.local does not exist: the cluster's DNS returns NXDOMAIN",
        "kubectl get services,endpointslices --namespace shop   # is there such a Service?",
    )


@pytest.mark.parametrize("cause", [{"denied": "no rule allows this name"}, {"reply": Reply("NXDOMAIN")}])
def test_a_container_that_asks_for_the_name_of_its_host_lacks_an_option(cause):
    finding = explain(Facts(client="docker/app", name="host.docker.internal", home=Home.LABEL, **cause))
    assert finding.advice.startswith("--add-host host.docker.internal:host-gateway   # ")


@pytest.mark.parametrize("down", ["", "no answer within 2 s"])
def test_for_a_pod_a_policy_of_the_plugin_is_suspected_before_the_server(down):
    facts = Facts(client="shop/web", name="a.test", home=Home.CLUSTER, free="it is audited", down=down)
    advice = explain(facts).advice
    assert advice.index("network plugin") < advice.index("nc -vz a.test")


@pytest.mark.parametrize("cause", ["_was_reset", "_never_seen", "_not_asked"])
def test_a_missed_set_hides_no_trouble_of_a_restricted_client(cause):
    given, answer = CASES[cause]
    assert (
        answer in explain(Facts(client="default/ci", **given, near_set=("**.example.com would", ""))).answer
    )


def test_the_server_is_not_blamed_alone_if_the_rules_cannot_be_judged():
    facts = Facts(client="default/host", **OPEN, down="Connection refused", rules_are_unknown=True)
    assert "your firewall rules or the server refuse it" in explain(facts).answer


def test_a_denial_names_the_port_of_the_question():
    found = explain(Facts(client="default/ci", **OPEN, port=(6, 8005), barred="deny[0]"))
    assert found.answer == "192.0.2.1 is denied to default/ci on port 8005/tcp, whichever name leads there"
