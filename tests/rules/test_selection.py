"""A policy that succeeds another one."""

import gc
import tracemalloc
import weakref

from embedded_router import allowing, endpoint, policy_text, statements
from home import document
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.rules.endpoints import EndpointTable, built_in_host
from dnsproxy.rules.policy import Policy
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
