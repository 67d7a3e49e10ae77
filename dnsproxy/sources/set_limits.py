"""Finds the parts of the policies that the sets cannot express, for the endpoints outside our firewall.

There, the user's rules admit all that is in the sets. An element is a whole address, or an address with one
port. So `example.com:443/TLS` would open every site of its address, and `example.com` would open port 22
beside `deny: ["0.0.0.0/0:22"]`. Both are errors.

Release 0.13.0 accepted these, so they never keep a policy from loading at a start. They fail `check` and
`status`, and a reload refuses the edit that adds one.
"""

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
    from dnsproxy.rules.peers import Connections, Rule
    from dnsproxy.rules.policy import Policy
    from dnsproxy.sources.files import Loaded

_ADD_TWINS: Final = 'add the lines from "Enforce ports" in docs/sets.md to your rules, and load them'
_UNCHECKED: Final = (
    "only the firewall of dnsproxy checks server names, so your sets would open every site on these "
    "addresses: if you accept that, write /TCP in place of /TLS or /HTTP, and remove dnsproxy/check-names"
)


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


def unenforced(config: Config, table: EndpointTable, policy: Policy) -> dict[Rule, Problem]:
    """Return an error for each entry that forbids something which the sets would admit."""
    errors: dict[Rule, Problem] = {}
    for endpoint in _outside_firewall(config, table, policy):
        admitting, grants = set(_admitting_sets(policy, endpoint)), list(_grants(policy, endpoint))
        if admitting:
            grants = [grant for grant in grants if admitting.intersection(grant.sets)]
            # Without a named set, such an entry opens nothing. name_checks.py reports that for a sidecar.
            errors |= {grant.rule: _at(grant.rule, _UNCHECKED) for grant in grants if grant.check}
        elif (
            config.firewall.governs
        ):  # Our firewall is for others, and nothing shows that rules use its sets.
            continue

        without_twin = admitting.difference(config.sets.with_ports)
        opener = next((grant for grant in grants if _opens_all_ports(grant, without_twin)), None)
        if opener is not None:
            for rule in _port_denials(policy.connections(endpoint)):
                errors[rule] = _at(rule, _about_denied_ports(opener))
    return errors


def newly_unenforced(config: Config, before: Loaded, after: Loaded) -> list[Problem]:
    """Return the errors that an edit adds. An entry that has only moved in its policy is not new."""
    errors = unenforced(config, after.endpoints, after.policy)
    if not errors:
        return []
    known = {(rule.policy, rule.text) for rule in unenforced(config, before.endpoints, before.policy)}
    return [error for rule, error in errors.items() if (rule.policy, rule.text) not in known]


def _opens_all_ports(grant: Grant, without_twin: set[str]) -> bool:
    return grant.ports is None or bool(grant.ports and without_twin.intersection(grant.sets))


def _port_denials(connections: Connections) -> Iterator[Rule]:
    for denial in connections.denied_in_sets:
        if not denial.every_port:
            yield from (part.rule for part in denial.parts or (denial,))


def _about_denied_ports(opener: Grant) -> str:
    remedy = "give that entry its ports"
    if opener.ports is not None:
        remedy = 'follow "Enforce ports" in docs/sets.md'
    return (
        f"a set cannot hold all ports but these, so {opener.rule.text} in {opener.rule.place} would open "
        f"them: {remedy}, deny the whole network, or move this denial into your firewall rules"
    )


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
