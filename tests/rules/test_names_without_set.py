"""Whether the user's rules are meant to restrict an endpoint, and which allowed names miss their sets."""

import pytest
from helpers.commands.admin_world import CI, POLICY, World

from dnsproxy.install import set_conflicts, sets_setup
from dnsproxy.rules import own_sets

ALLOWED = '"4#inet#t#allowed4"'
FIRST = f"set: {ALLOWED}, allow: [a.example.com, '*.cdn.example.com']"
ONE_ENTRY = f"allow: [{{name: a.example.com, set: {ALLOWED}}}]"
OLD_RECIPE = f"{ONE_ENTRY}, resolve: ['*']"  # how 0.5.0 filled a set without restricting anything


def policy_and_endpoint(*specs):
    text = POLICY.partition("---")[0]
    for number, spec in enumerate(specs):
        text += f"---\napiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {{name: p{number}}}\n"
        text += f"spec: {{endpointSelector: {{matchLabels: {{app: ci}}}}, {spec}}}\n"
    world = World(text)
    return world.plan.policy, world.endpoints.named(CI)


def missing(*specs):
    return [grant.rule.text for _, grant in own_sets.names_without_set(*policy_and_endpoint(*specs))]


@pytest.mark.parametrize(
    "specs",
    [
        (FIRST, "allow: [b.example.com, c.example.com]"),
        (FIRST, "allow: ['b.example.com:443']"),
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


FOLLOWED = f"allow: [{{name: a.example.com, set: {ALLOWED}, follow: true}}]"
IN_USER_TABLE = {"named", "user table", "init takes over", "conflicts"}


@pytest.mark.parametrize(
    ("specs", "expected"),
    [
        ([], set()),
        ([FIRST], {"due", "blocks names", *IN_USER_TABLE}),
        ([ONE_ENTRY], {"due", "blocks names", *IN_USER_TABLE}),
        ([f"{FIRST}, resolve: ['*']"], {"due", *IN_USER_TABLE}),
        ([f"{FIRST}, resolve: ['*']", "allow: [b.example.com]"], {"due", *IN_USER_TABLE}),
        ([f"mode: audit, {FIRST}"], {"watched", *IN_USER_TABLE}),
        # A bare name is a set in our table, which `init` has nothing to do with.
        (["set: web, allow: [a.example.com]"], {"due", "named", "blocks names"}),
        (["mode: audit, set: web, allow: []"], {"watched", "named"}),
        # Rules can use the sets `ep.*`. But during an audit, nothing shows that there will be any rules.
        (["allow: [a.example.com]", "resolve: [b.example.com]"], {"due", "blocks names"}),
        (["allow: [{name: a.example.com, set: web}, b.example.com]"], {"due", "blocks names"}),
        (["mode: audit, allow: [a.example.com]"], set()),
        # These only fill sets. Without `mode: sets`, our firewall would take them for a restriction.
        ([f"mode: sets, {FIRST}"], set()),
        ([OLD_RECIPE], {"conflicts"}),
        ([OLD_RECIPE, "allow: [b.example.com]"], {"conflicts"}),
        ([FOLLOWED], {"conflicts", "blocks names"}),
        (["resolve: [a.example.com]"], {"blocks names"}),
        (["deny: [a.example.com]"], {"blocks names"}),
    ],
)
def test_what_the_policies_expect_of_the_users_rules(specs, expected):
    questions = {
        "due": own_sets.expects_restriction,
        "named": lambda *arguments: own_sets.restriction_of(*arguments).sets,
        "user table": own_sets.is_restricted_by_user_sets,
        "watched": own_sets.is_audited_with_sets,
        "init takes over": sets_setup.sets_of_host,
        "conflicts": set_conflicts.restricting_with_sets,
        "blocks names": own_sets.blocks_names,
    }
    policy, endpoint = policy_and_endpoint(*specs)
    assert {name for name, holds in questions.items() if holds(policy, endpoint)} == expected


@pytest.mark.parametrize(
    ("specs", "proposed"),
    [
        ((FIRST, "allow: [b.example.com]"), ALLOWED),
        ((ONE_ENTRY,), "TABLE#SET"),
        ((FIRST, 'set: "4#inet#t#other", allow: [b.example.com]'), "TABLE#SET"),
    ],
)
def test_the_advice_names_only_a_set_on_which_whole_policies_agree(specs, proposed):
    assert proposed in own_sets.advice_on_sets(*policy_and_endpoint(*specs))
