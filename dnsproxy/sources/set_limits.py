"""Finds the parts of the policies that the sets cannot express, for the endpoints outside our firewall."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.rules.grants import has_user_set
from dnsproxy.rules.listed import parts
from dnsproxy.rules.own_sets import restriction_of
from dnsproxy.sources.inputs import governs

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.policy import Policy

_ADD_TWINS: Final = 'add the lines from "Enforce ports" in docs/sets.md to your rules, and load them'


def ignored_ports(config: Config, table: EndpointTable, policy: Policy) -> Iterator[Problem]:
    """Yield a note for the first entry of each endpoint whose ports a set of the user's does not get."""
    for endpoint in _outside_firewall(config, table, policy):
        admitting = _admitting_sets(policy, endpoint)
        lacking = [name for name in admitting if has_user_set([name]) and name not in config.sets.with_ports]
        for grant in _grants(policy, endpoint):
            sets = [name for name in lacking if name in grant.sets]
            if grant.ports and sets:
                yield _at(grant.rule, _about_ignored_ports(endpoint, sets))
                break


def _admitting_sets(policy: Policy, endpoint: Endpoint) -> Sequence[str]:
    """Return the named sets by which the user's rules are meant to admit the connections of an endpoint."""
    of_policies = {name for statement in policy.selection(endpoint).deciding for name in statement.sets}
    if of_policies:
        return sorted(of_policies)
    # The set of a single entry may be for routing, unless every entry has one.
    if all(grant.sets for grant in _grants(policy, endpoint)):
        return restriction_of(policy, endpoint).sets
    return ()


def _about_ignored_ports(endpoint: Endpoint, sets: list[str]) -> str:
    listed = ", ".join(f'"{name}"' for name in sets)
    last_step = f"write `with_ports: [{listed}]` under `sets` in the settings, and restart dnsproxy"
    if endpoint.is_host:
        last_step = f"run `dnsproxy init sets --now`, or {last_step}"
    return (
        f"the ports of this and other entries are ignored, because {' and '.join(sets)} can hold only "
        f"addresses. To enforce them, {_ADD_TWINS}. Then {last_step}"
    )


def _outside_firewall(config: Config, table: EndpointTable, policy: Policy) -> list[Endpoint]:
    """Return the restricted endpoints outside our firewall, one for all that have the same policies."""
    outside = (endpoint for endpoint in table.endpoints if not governs(config.firewall, endpoint))
    by_selection = {policy.selection(endpoint): endpoint for endpoint in outside}
    return [endpoint for selection, endpoint in by_selection.items() if selection.restricted]


def _grants(policy: Policy, endpoint: Endpoint) -> Iterator[Grant]:
    for statement in policy.selection(endpoint).deciding:
        yield from (grant for _, grant in parts(statement.grants))


def _at(rule: Rule, message: str) -> Problem:
    return Problem(rule.file, rule.line, rule.column, rule.path, message)
