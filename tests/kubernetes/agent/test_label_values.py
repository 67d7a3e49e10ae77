"""A selector with a value that no label can have gets a warning, and closes no pod."""

import pytest
from helpers.pods.cluster_world import World

from dnsproxy.kubernetes.agent.conditions import outcome_of


@pytest.mark.parametrize(
    ("value", "warns"), [("*", True), ("web-*", True), ("a,b", True), ("v1.2_a", False), ("", False)]
)
@pytest.mark.parametrize(
    "rules",
    [
        "endpointSelector: {matchLabels: {app: VALUE}}, egress: [{}]",
        "egressDeny: [{toEndpoints: [{matchExpressions: [{key: app, operator: In, values: [VALUE]}]}]}]",
    ],
)
def test_an_impossible_value_is_a_warning(rules, value, warns):
    policy = World(rules.replace("VALUE", repr(value))).read
    _, message, is_warning = outcome_of(policy)
    assert not policy.errors
    assert (is_warning and f"no label can have the value {value!r}" in message) == warns


def test_the_key_of_an_expression_is_not_judged_as_a_value():
    selector = "{matchExpressions: [{key: app.kubernetes.io/name, operator: Exists}]}"
    _, message, _ = outcome_of(World(f"endpointSelector: {selector}, egress: [{{}}]").read)
    assert "no label can have" not in message
