"""The details of a verdict where several entries, audit mode, timed grants and `dns.strict` meet."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from helpers.router.embedded_router import endpoint, policy_text, statements
from helpers.router.home import document

from dnsproxy.rules.endpoints import EndpointTable, built_in_host
from dnsproxy.rules.grants import Grant
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.rules.peers import Rule
from dnsproxy.rules.policy import Grants, Policy
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.resolvers import Via
from dnsproxy.sources.documents import lint
from dnsproxy.util.memo import BoundedMemo
from dnsproxy.wire import addresses
from dnsproxy.wire.names import from_text

RED = endpoint("red", "10.0.0.1")
NAME = from_text("a.test")
GRANT = Grant(Rule("grant 1", "by root", "b.new", "grant", 1, cnames=True), None, (), (), 500)
STRICT = QueryLimits(strict=True, routed_domains=frozenset([from_text("corp.example")]))
DNS_PORT_DENIED = policy_text("red", egressDeny=[{"toPorts": [{"ports": [{"port": "53"}]}]}])
TO_FQDNS = [{"toFQDNs": [{"matchName": "a.test"}]}]


def native(name="p", **spec):
    return document("EgressPolicy", name, endpointSelector={}, **spec)


def dns_rule(*patterns, server="0.0.0.0/0"):
    rules = {"rules": {"dns": [{"matchPattern": pattern} for pattern in patterns]}} if patterns else {}
    return {"toCIDR": [server], "toPorts": [{"ports": [{"port": "53"}], **rules}]}


def policy_of(*texts, enforcement="default", limits=None, timed=None):
    stated = [statement for text in texts for statement in statements(text)]
    policy = Policy(stated, EndpointTable([RED], built_in_host()), enforcement)
    policy.limit_queries(limits or QueryLimits())
    if timed:
        policy.grant({RED.key: ((match_pattern(timed), GRANT),)})
    return policy


def view_of(*texts, **options):
    return policy_of(*texts, **options).view(RED)


FILLING = native("filling", mode="sets", set="vpn", allow=[{"name": "a.test", "follow": True}])


@pytest.mark.parametrize(
    ("texts", "enforcement", "reason"),
    [
        ([], "always", "no policy selects this endpoint, and policy.enforcement is set to always"),
        ([FILLING], "default", "the policies of this endpoint only fill sets"),
        ([native(allow=["b.test"])], "default", "no rule allows this name"),
        ([native(resolve=["*", "a.test"])], "default", "a rule allows this name"),
        ([DNS_PORT_DENIED], "default", "egressDeny covers the DNS port"),
    ],
)
def test_the_reason_says_what_has_decided(texts, enforcement, reason):
    assert view_of(*texts, enforcement=enforcement).verdict(NAME).reason == reason


@pytest.mark.parametrize(
    ("first", "second", "cnames", "no_cnames"),
    [
        (None, None, False, False),
        (True, None, True, False),
        (False, None, False, True),
        (False, True, True, False),
    ],
)
def test_cnames_true_in_one_entry_wins_over_false_in_another(first, second, cnames, no_cnames):
    entries = [{"name": "a.test"}, {"pattern": "*.test"}]
    for entry, value in zip(entries, (first, second), strict=True):
        if value is not None:
            entry["cnames"] = value
    verdict = view_of(native(allow=entries)).verdict(NAME)
    assert (verdict.cnames, verdict.grants.cnames, verdict.no_cnames) == (cnames, cnames, no_cnames)


def test_one_grant_is_enough_for_a_tls_check_or_a_guard():
    view = view_of(native(allow=["a.test:443/TLS", "*.test:80"]))
    assert [view.grants(name).checks_tls for name in (NAME, from_text("b.test"))] == [True, False]
    assert Grants((GRANT,), checks_tls=True).checks_tls
    assert Grants((GRANT, replace(GRANT, never=("a group",)))).guarded


def test_a_denied_port_leaves_the_grants_that_only_fill_sets():
    denial = policy_text("red", egressDeny=[{"toPorts": [{"ports": [{"port": "22"}]}]}])
    assert [grant.sets for grant in view_of(FILLING, denial).grants(NAME).grants] == [("vpn",)]


@pytest.mark.parametrize(
    ("more", "enforcement", "opens"),
    [
        ({}, "default", False),
        ({}, "audit", True),
        ({"enableDefaultDeny": {"egress": False}}, "default", True),
    ],
)
def test_a_followed_name_without_a_dns_rule_opens_ports_only_if_its_queries_are_answered(
    more, enforcement, opens
):
    view = view_of(FILLING, policy_text("red", egress=TO_FQDNS, **more), enforcement=enforcement)
    assert bool(view.grants(NAME).allowing) is opens


def test_a_name_that_may_not_be_asked_for_keeps_its_grants_if_it_is_not_followed_or_counts_as_a_target():
    text = policy_text("red", egress=TO_FQDNS)
    assert view_of(text).grants(NAME).allowing
    annotated = json.loads(text)
    annotated["metadata"]["annotations"] = {"dnsproxy/cname-targets": "true"}
    grants = view_of(FILLING, json.dumps(annotated)).grants(NAME)
    assert (grants.cnames, len(grants.allowing)) == (True, 1)


def test_a_rule_for_another_server_allows_nothing_at_this_one():
    rules = [dns_rule("a.test", server=f"192.0.2.{number}/32") for number in (1, 2)]
    others = [dns_rule(f"{label}.test", server="192.0.2.3/32") for label in "bcd"]
    for count in (1, 3):
        policy = policy_of(policy_text("red", egress=rules + others[:count]))
        assert not policy.view(RED, server=addresses.from_text("192.0.2.3")).verdict(NAME).allowed


def test_a_server_whose_port_is_open_may_be_asked_for_every_name():
    verdict = policy_of(native(allow=["b.test"])).view(RED, server=Via.OPEN_PORT).verdict(NAME)
    assert (verdict.allowed, "allows port 53 of this server" in verdict.reason) == (True, True)


def test_an_endpoint_without_a_policy_may_ask_for_everything_and_needs_no_set_for_a_grant():
    policy = policy_of(timed="b.new")
    assert (policy.may_ask_everything(RED), policy.kinds(RED)) == (True, ())


def test_exact_names_leave_out_what_may_not_be_asked_for():
    assert policy_of(native(allow=["a.test", "b.test"], deny=["b.test"])).exact_names(RED) == [NAME]


@pytest.mark.parametrize(
    ("name", "is_listed"), [("a.test", True), ("b.new", True), ("b.test", False), ("*.test", False)]
)
def test_a_name_is_spelled_out_by_an_entry_or_a_timed_grant_without_a_wildcard(name, is_listed):
    view = view_of(native(allow=["a.test", "*.test"]), policy_text("red", egress=[{}]), timed="b.new")
    wire = b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"
    assert view.spells_out(wire) is is_listed


def test_the_zones_above_allowed_names_count_beside_a_timed_grant_but_not_at_a_denied_port():
    allowing, zone = native(allow=["a.test"]), from_text("test")
    assert view_of(allowing, timed="b.new").is_above(zone)
    assert not view_of(allowing, DNS_PORT_DENIED).is_above(zone)


# Audit mode


@pytest.mark.parametrize("allow", [["a.test"], ["b.test"]])
def test_with_audit_for_all_a_deny_entry_is_recorded_and_refuses_nothing(allow):
    policy = policy_of(native(allow=allow, deny=["a.test", "**.a.test"]), enforcement="audit")
    verdict = policy.view(RED).verdict(NAME)
    assert (verdict.allowed, verdict.audited, verdict.by_deny) == (False, True, True)
    assert not policy.view(RED).denies_zone(NAME)


def test_a_name_that_needs_no_rule_is_not_recorded_as_audited():
    verdict = view_of(enforcement="audit").verdict(NAME)
    assert (verdict.allowed, verdict.audited) == (True, False)


# dns.strict


@pytest.mark.parametrize(
    ("name", "allowed"),
    [("a.opens", True), ("a.listed", True), ("a.corp.example", True), ("a.other", False)],
)
def test_strict_leaves_the_names_that_open_something_are_listed_or_are_internal(name, allowed):
    egress = [dns_rule("*", "a.listed"), {"toFQDNs": [{"matchName": "a.opens"}]}]
    view = view_of(policy_text("red", egress=egress), limits=STRICT)
    assert view.verdict(from_text(name)).allowed is allowed
    assert view.is_above(from_text(name.removeprefix("a."))) is allowed


def test_strict_changes_nothing_for_a_name_that_is_denied_anyway():
    view = view_of(policy_text("red", egress=[dns_rule("b.test"), *TO_FQDNS]), limits=STRICT)
    assert view.verdict(from_text("c.test")).reason == "no rule allows this name"
    assert not view.is_above(from_text("corp.example"))


@pytest.mark.parametrize(
    ("server", "limits"),
    [
        pytest.param(None, STRICT, id="the proxy"),
        pytest.param(addresses.from_text("192.0.2.1"), STRICT, id="in a DNS rule"),
        pytest.param(addresses.from_text("192.0.2.2"), None, id="in a rule without names"),
        pytest.param(addresses.from_text("192.0.2.3"), QueryLimits(strict=True), id="chosen by the client"),
        pytest.param(Via.BY_NAME, QueryLimits(strict=True), id="allowed by its name"),
    ],
)
def test_internal_domains_are_exempt_only_at_servers_of_the_operator(server, limits):
    text = policy_text("red", egress=[dns_rule("*", server="192.0.2.1/32"), dns_rule(server="192.0.2.2/32")])
    assert policy_of(text, limits=STRICT).view(RED, server=server).limits == limits
    assert policy_of(text).view(RED, server=server).limits is None


# Notes and memos


@pytest.mark.parametrize(
    ("who", "inside", "host", "is_noted"),
    [
        ("client", True, False, False),
        ("client", False, True, True),
        ("host", False, True, False),
        ("host", True, False, True),
        ("unit", False, False, False),
    ],
)
def test_an_address_rule_is_noted_only_where_our_firewall_does_not_filter(who, inside, host, is_noted):
    labels = {"reserved:host": ""} if who == "host" else {"app": "red"}
    text = document("EgressPolicy", "p", endpointSelector={"matchLabels": labels}, allow=["192.0.2.0/24"])
    client = replace(RED, units=("a.service",)) if who == "unit" else RED
    endpoints = EndpointTable([client], built_in_host())
    policy = Policy(statements(text), endpoints, "default")
    assert bool(lint.beyond_sets(policy, endpoints, inside=inside, host=host)) is is_noted


def test_another_grant_drops_only_the_view_of_its_endpoint():
    policy = policy_of(native(allow=["a.test"]), timed="b.new")
    view = policy.view(RED)
    policy.grant({**policy.timed, "default/other": ((match_pattern("c.new"), GRANT),)})
    timed = policy.timed
    policy.grant(dict(timed))
    assert (policy.view(RED), policy.timed is timed) == (view, True)
    policy.grant({})
    assert not policy.view(RED).verdict(from_text("b.new")).allowed


def test_names_with_the_same_grants_share_them_over_both_protocols():
    policy = policy_of(native(allow=["*.test"]))
    assert policy.view(RED, "UDP").grants(NAME) is policy.view(RED, "TCP").grants(from_text("b.test"))


def test_pruning_empties_only_the_large_memos():
    memo, small, large = BoundedMemo(), {}, {}
    memo.put(small, 0, "value")
    for number in range(200):
        memo.put(large, number, "value")
    list(memo.drop_large())
    assert (len(small), len(large), memo.count) == (1, 0, 1)
