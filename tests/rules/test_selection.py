"""A policy that succeeds another one, or that changes at run time."""

import gc
import tracemalloc
import weakref
from dataclasses import replace

import pytest
from helpers.router.embedded_router import allowing, endpoint, policy_text, statements
from helpers.router.home import document
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.rules.endpoints import Caveat, EndpointTable, built_in_host
from dnsproxy.rules.grants import Grant
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.rules.peers import Peers, Rule, TimedAudit
from dnsproxy.rules.policy import Policy
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.wire.names import from_text

RED, BLUE = endpoint("red", "10.0.0.1"), endpoint("blue", "10.0.0.2")
TABLE = EndpointTable([RED, BLUE], built_in_host())
NAMES = [from_text(f"{label}.test") for label in "abcd"]
NOT_RED = {"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["red"]}]}
STATEMENTS = [
    *allowing("a.test", who="red"),
    *allowing("b.test:443", who="red"),
    *allowing("a.test:80", who="blue"),
    *statements(document("EgressPolicy", "all", endpointSelector={}, allow=["c.test"])),
    *statements(document("EgressPolicy", "others", endpointSelector=NOT_RED, allow=["d.test"])),
]


def successor(former, stated):
    policy = Policy(stated, TABLE, "default", former)
    policy.inherit(former)
    return policy


def verdicts(policy):
    found = (policy.view(client).verdict(name) for client in TABLE.endpoints for name in NAMES)
    return [(verdict.allowed, verdict.grants.grants) for verdict in found]


@given(st.lists(st.lists(st.sampled_from(STATEMENTS), unique=True), min_size=2))
def test_it_judges_as_a_new_one_does_and_keeps_no_more(history):
    policy = Policy([], TABLE, "default")
    for chosen in history:
        stated = sorted(chosen, key=STATEMENTS.index)
        policy, fresh = successor(policy, stated), Policy(stated, TABLE, "default")
        assert verdicts(policy) == verdicts(fresh)
        assert policy.memo.count == fresh.memo.count


def test_an_unchanged_endpoint_keeps_its_verdicts():
    former = Policy(STATEMENTS, TABLE, "default")
    verdict = former.view(BLUE).verdict(NAMES[0])
    assert successor(former, STATEMENTS[1:]).view(BLUE).verdict(NAMES[0]) is verdict


def test_a_successor_with_another_enforcement_reuses_no_selection():
    former = Policy([], TABLE, "default")
    assert Policy([], TABLE, "always", former).restricts(RED)


def test_a_successor_keeps_the_grants_limits_and_own_names():
    former = Policy(STATEMENTS[:1], TABLE, "default")
    grant = Grant(Rule("grant 1", "by root", "d.test", "grant", 1, cnames=True), None, (), (), 500)
    former.grant({RED.key: ((match_pattern("d.test"), grant),)})
    former.limit_queries(QueryLimits(budget=1000))
    former.set_own_names(frozenset(NAMES[:1]))
    policy = successor(former, STATEMENTS[:2])
    view = policy.view(RED)
    assert (view.verdict(NAMES[3]).allowed, view.limits.budget) == (True, 1000)
    assert view.grants(NAMES[0]).is_own_name
    assert policy.timed is not former.timed, "the firewall has to notice the change"


def test_a_replaced_policy_still_judges_by_its_own_rules_and_remembers_nothing():
    former = Policy(STATEMENTS[:1], TABLE, "default")
    policy = successor(former, STATEMENTS[1:2])
    assert policy.view(RED).verdict(NAMES[1]).allowed
    count = policy.memo.count
    assert not former.view(RED).verdict(NAMES[1]).allowed
    assert (former.memo.count, policy.memo.count) == (0, count)


def test_other_limits_reach_the_restricted_endpoints_and_no_others():
    policy = Policy(STATEMENTS[:1], TABLE, "default")
    free = policy.view(BLUE)
    assert policy.view(RED).limits is None
    policy.limit_queries(QueryLimits(budget=1000))
    assert (policy.view(RED).limits.budget, policy.view(BLUE), free.limits) == (1000, free, None)


def test_only_our_own_names_are_marked_and_only_a_change_of_them_drops_verdicts():
    policy = Policy(allowing("*.test", who="red"), TABLE, "default")
    assert not policy.view(RED).grants(NAMES[0]).is_own_name
    policy.set_own_names(frozenset(NAMES[:1]))
    view = policy.view(RED)
    assert [view.grants(name).is_own_name for name in NAMES[:2]] == [True, False]
    policy.set_own_names(frozenset(NAMES[:1]))
    assert policy.view(RED) is view


def test_a_timed_audit_changes_only_its_endpoint_and_leaves_nothing_behind():
    policy = Policy(STATEMENTS[:3], TABLE, "default")
    verdicts(policy)
    count, other, timed = policy.memo.count, policy.view(BLUE), policy.timed
    policy.audit(TABLE.endpoints, {})
    assert (policy.timed is timed, policy.audits) == (True, False)

    audits = {RED.key: TimedAudit(RED.key, 500, Peers())}
    policy.audit(TABLE.endpoints, audits)
    assert (policy.timed is timed, policy.audits, policy.timed_audits()) == (False, True, audits)
    assert policy.view(RED).verdict(NAMES[3]).audited
    assert policy.view(BLUE) is other

    policy.audit(TABLE.endpoints, {})
    assert not policy.view(RED).verdict(NAMES[3]).audited
    verdicts(policy)
    assert policy.memo.count == count


def test_a_change_reaches_an_endpoint_that_came_after_the_documents():
    policy, late = Policy(STATEMENTS, TABLE, "default"), endpoint("late", "10.0.0.3")
    assert policy.view(late).limits is None
    policy.limit_queries(QueryLimits(budget=1000))
    assert policy.view(late).limits.budget == 1000


def test_a_forgotten_endpoint_leaves_nothing_behind():
    policy = Policy(STATEMENTS[:3], TABLE, "default")
    view = policy.view(BLUE)
    count = policy.memo.count
    policy.view(RED).verdict(NAMES[0])
    policy.forget(RED)
    assert (policy.memo.count, policy.view(BLUE)) == (count, view)
    assert policy.selected_by(STATEMENTS[0]) == []


@pytest.mark.parametrize(
    ("stated", "enforcement", "caveat", "is_warned"),
    [
        (STATEMENTS[:1], "default", {}, True),
        (STATEMENTS[:1], "default", {"gap": True}, True),
        (STATEMENTS[:1], "default", {"shared": True}, True),
        (STATEMENTS[:4], "default", {"shared": True}, True),
        (STATEMENTS[3:4], "default", {}, True),
        (STATEMENTS[3:4], "default", {"shared": True}, False),
        (
            statements(policy_text("red", enableDefaultDeny={"egress": False}, egress=[{}])),
            "default",
            {},
            True,
        ),
        ([], "default", {}, False),
        ([], "always", {}, True),
    ],
)
def test_a_caveat_is_shown_if_a_policy_is_meant_for_its_endpoint(stated, enforcement, caveat, is_warned):
    red = replace(RED, caveat=Caveat("has a problem", "mend it", **caveat))
    policy = Policy(stated, TABLE, enforcement)
    warnings = [f"{red.key} has a problem; mend it"] if is_warned else []
    assert list(policy.caveats([red, BLUE], gaps=red.caveat.gap)) == warnings
    assert list(policy.caveats([red, BLUE], gaps=not red.caveat.gap)) == []


def test_a_policy_that_is_never_replaced_is_freed_without_the_garbage_collector():
    gc.disable()
    try:
        policy = Policy(allowing("a.test", who="red"), TABLE, "default")
        assert policy.view(RED).verdict(NAMES[0]).allowed
        selection = weakref.ref(policy.selection(RED))
        del policy
        assert selection() is None
    finally:
        gc.enable()


def test_port_ranges_are_not_expanded():
    tracemalloc.start()
    try:
        stated = allowing(*(f"a.test:{first}-{first + 255}" for first in range(1000, 1500)), who="red")
        denial = policy_text("red", egressDeny=[{"toPorts": [{"ports": [{"port": "1000"}]}]}])
        grants = Policy(stated + statements(denial), TABLE, "default").view(RED).grants(NAMES[0]).grants
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10_000_000  # their 256,000 single ports take 30 MB
    ports = grants[0].ports
    assert ports == {(protocol, port) for protocol in (6, 17) for port in range(1001, 1256)}
