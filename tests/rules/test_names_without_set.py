"""Which allowed names miss the sets by which the user's rules restrict an endpoint."""

import pytest
from admin_world import CI, POLICY, World

from dnsproxy.rules.own_sets import names_without_set

ALLOWED = '"4#inet#t#allowed4"'
FIRST = f"set: {ALLOWED}, allow: [a.example.com, '*.cdn.example.com']"


def missing(*specs):
    text = POLICY.partition("---")[0]
    for number, spec in enumerate(specs):
        text += f"---\napiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {{name: p{number}}}\n"
        text += f"spec: {{endpointSelector: {{matchLabels: {{app: ci}}}}, {spec}}}\n"
    world = World(text)
    return [grant.rule.text for _, grant in names_without_set(world.plan.policy, world.endpoints.named(CI))]


@pytest.mark.parametrize(
    "specs",
    [
        (FIRST, "allow: [b.example.com, c.example.com]"),
        (FIRST, "set: allowed4, allow: [b.example.com]"),
        (f"allow: [{{name: a.example.com, set: {ALLOWED}}}, b.example.com]",),
        (FIRST, "allow: [b.example.com]", 'mode: sets, set: "4#inet#t#vpn", allow: [b.example.com]'),
    ],
)
def test_the_first_such_name_of_a_policy_is_reported(specs):
    assert missing(*specs) == ["b.example.com"]


@pytest.mark.parametrize(
    "specs",
    [
        (FIRST, "resolve: [b.example.com]"),
        (FIRST, "allow: [{name: b.example.com, ports: []}]"),
        (FIRST, "allow: [x.cdn.example.com]"),
        (FIRST, "mode: sets, set: vpn, allow: [b.example.com]"),
        (f"mode: sets, {FIRST}", "allow: [b.example.com]"),
        (f"mode: audit, {FIRST}", "mode: audit, allow: [b.example.com]"),
        (f"allow: [{{name: a.example.com, set: {ALLOWED}}}, b.example.com], resolve: ['*']",),
        ("allow: [a.example.com]", "set: bare, allow: [b.example.com]"),
    ],
)
def test_other_names_are_not(specs):
    assert missing(*specs) == []
