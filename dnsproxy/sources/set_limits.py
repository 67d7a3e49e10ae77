"""Finds the parts of the policies that the sets cannot express, for the endpoints outside our firewall.

There, the user's rules admit all that is in the sets. An element is a whole address, or an address with one
port. So `example.com:443/TLS` would open every site of its address, and `example.com` would open port 22
beside `deny: ["0.0.0.0/0:22"]`. Both are errors. The second is only a note if nothing shows that rules use
the sets, since a daemon may just filter names. It is also an error if another endpoint can put a denied
network into a shared set (shared_denials.py).

flaws.py says what becomes of a policy with such an error.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.firewall.rule_lines import UserSet, how_to_fill_twins
from dnsproxy.namemanager.elements import TWIN_SUFFIX
from dnsproxy.rules.grants import has_user_set
from dnsproxy.rules.listed import parts
from dnsproxy.rules.own_sets import admitting_sets
from dnsproxy.sources import shared_denials
from dnsproxy.sources.inputs import governs
from dnsproxy.sources.name_checks import is_sidecar

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.peers import Connections, Rule
    from dnsproxy.rules.policy import Policy

_FILLERS_SHOWN: Final = 10
_ADD_TWINS: Final = (
    'add the lines from "Enforce ports" in docs/sets-reference.md to your rules, and load them'
)
_MAY_BE_OPEN: Final = (
    "not enforced here: a set cannot hold all ports but these. To enforce this, write it in your own "
    "firewall rules, or set `firewall.inside` for clients, or `firewall.host` for this host"
)
_UNCHECKED: Final = (
    "only the firewall of dnsproxy checks server names, so your sets would open every site on these "
    "addresses: if you accept that, write /TCP in place of /TLS or /HTTP. If the check comes from the "
    "annotation dnsproxy/check-names, remove that"
)


def notes(config: Config, table: EndpointTable, policy: Policy) -> Iterator[Problem]:
    """Yield notes on the ports that the sets do not limit, where that is no error."""
    for endpoint in _outside_firewall(config, table, policy):
        yield from islice(_ignored_ports(config, policy, endpoint), 1)
        if not _is_admitted_by_sets(config, policy, endpoint):
            for rule, _ in _open_denials(config, policy, endpoint):
                yield _at(rule, _MAY_BE_OPEN)


def unenforced(
    config: Config,
    table: EndpointTable,
    policy: Policy,
    *,
    read_by_rules: Container[str] = (),
    admitted_by: shared_denials.SetsByKey | None = None,
) -> dict[Rule, Problem]:
    """Return an error for each entry that forbids something which the sets would admit.

    `read_by_rules` are the keys of the endpoints whose sets a rule in the kernel is known to use.
    `admitted_by` has the named sets by which such rules are known to admit some endpoints.
    """
    leaks = shared_denials.leaks(config, table, policy, policy.timed, admitted_by or {})
    errors = {leak.denial: _at(leak.denial, _about_leak(leak)) for _, leak in leaks}
    for endpoint in _outside_firewall(config, table, policy, read_by_rules):
        # Without a named set, such an entry opens nothing. name_checks.py reports that for a sidecar.
        checked = (grant.rule for grant in _grants(policy, endpoint) if grant.check and grant.sets)
        errors |= {rule: _at(rule, _UNCHECKED) for rule in checked}

        if endpoint.key in read_by_rules or _is_admitted_by_sets(config, policy, endpoint):
            for rule, opener in _open_denials(config, policy, endpoint):
                errors[rule] = _at(rule, _about_denied_ports(opener))
    return errors


def grants_to_revoke(
    config: Config, table: EndpointTable, policy: Policy, admitted_by: shared_denials.SetsByKey
) -> dict[Rule, list[int]]:
    """Return the numbers of the timed grants that open each denial, unless a policy opens it too."""
    by_denial: dict[Rule, list[frozenset[int]]] = {}
    for _, leak in shared_denials.leaks(config, table, policy, policy.timed, admitted_by):
        by_denial.setdefault(leak.denial, []).append(leak.grants)
    return {denial: sorted(frozenset().union(*grants)) for denial, grants in by_denial.items() if all(grants)}


def opened_by_grant(
    config: Config, table: EndpointTable, policy: Policy, timed: shared_denials.TimedByKey
) -> shared_denials.Leak | None:
    """Return a denial that holds now, but that some further timed grants would open through a shared set."""
    known = _open_already(config, table, policy)
    with_grants = shared_denials.leaks(config, table, policy, timed, {})
    return next((leak for _, leak in with_grants if leak.denial not in known), None)


def about_further_endpoints(
    config: Config, table: EndpointTable, policy: Policy, grown: EndpointTable
) -> str:
    """Return why the further endpoints of a `grown` table would open a denial that holds now, or ""."""
    known = _open_already(config, table, policy)
    for endpoint, leak in shared_denials.leaks(config, grown, policy, policy.timed, {}):
        # A new endpoint is not refused for its own denial, since it would then have no policy at all.
        if leak.denial not in known and endpoint.key in table.claims:
            return about_opener(leak)
    return ""


def about_opener(leak: shared_denials.Leak) -> str:
    """Return why a grant or an endpoint is refused that would bring a leak."""
    key = leak.opener.endpoint.key
    return (
        f"a lookup of {key} could then open what {leak.denial.place} denies to another client of the "
        f"set {leak.set_name}: deny that to {key} too, or give it sets of its own"
    )


def _open_already(config: Config, table: EndpointTable, policy: Policy) -> set[Rule]:
    return {leak.denial for _, leak in shared_denials.leaks(config, table, policy, policy.timed, {})}


def _is_admitted_by_sets(config: Config, policy: Policy, endpoint: Endpoint) -> bool:
    """Tell whether the files show that sets admit an endpoint. Otherwise we may only filter its names."""
    return bool(admitting_sets(policy, endpoint)) or is_sidecar(config)


def _ignored_ports(config: Config, policy: Policy, endpoint: Endpoint) -> Iterator[Problem]:
    """Yield a note for each entry whose ports a set of the user's does not get."""
    admitting = admitting_sets(policy, endpoint)
    lacking = [name for name in admitting if has_user_set([name]) and name not in config.sets.with_ports]
    for grant in _grants(policy, endpoint):
        sets = [name for name in lacking if name in grant.sets]
        if grant.ports and sets:
            unnamed = [name for name in config.sets.with_ports if name not in admitting]
            yield _at(grant.rule, _about_wrong_name(sets, unnamed) or _about_ignored_ports(endpoint, sets))


def _open_denials(config: Config, policy: Policy, endpoint: Endpoint) -> Iterator[tuple[Rule, Grant]]:
    """Yield each denial of some ports that the sets would not enforce, with an entry that opens them."""
    admitting, grants = set(admitting_sets(policy, endpoint)), _grants(policy, endpoint)
    if admitting:  # Otherwise the rules can only use the sets `ep.*`, which get every entry.
        grants = (grant for grant in grants if admitting.intersection(grant.sets))
    without_twin = admitting.difference(config.sets.with_ports)
    opener = next((grant for grant in grants if _opens_all_ports(grant, without_twin)), None)
    if opener is not None:
        yield from ((rule, opener) for rule in _port_denials(policy.connections(endpoint)))


def _opens_all_ports(grant: Grant, without_twin: set[str]) -> bool:
    return grant.ports is None or bool(grant.ports and without_twin.intersection(grant.sets))


def _port_denials(connections: Connections) -> Iterator[Rule]:
    for denial in connections.denied_in_sets:
        if not denial.every_port:
            yield from (part.rule for part in denial.parts or (denial,))


def _about_denied_ports(opener: Grant) -> str:
    remedy = "give that entry its ports"
    if opener.ports is not None:
        remedy = 'follow "Enforce ports" in docs/sets-reference.md'
    return (
        f"a set cannot hold all ports but these, so {opener.rule.text} in {opener.rule.place} would open "
        f"them: {remedy}, deny the whole network, or move this denial into your firewall rules"
    )


def _about_leak(leak: shared_denials.Leak) -> str:
    endpoint, entry, _ = leak.opener
    fillers = ", ".join(leak.fillers[:_FILLERS_SHOWN])
    if len(leak.fillers) > _FILLERS_SHOWN:
        fillers += " and more"
    return (
        f"a lookup of {endpoint.key}, such as for {entry.text} in {entry.place}, can open this "
        f"through the shared set {leak.set_name}: deny it in one edit to all who fill that set ({fillers}), "
        "give this policy's clients sets of their own, or move this denial into your firewall rules"
    )


def _about_wrong_name(sets: list[str], with_twins: list[str]) -> str:
    """Return a note if one of the sets looks like a misspelling of a set with a twin, or like that twin."""
    from difflib import get_close_matches  # noqa: PLC0415 - half a MB, which only this note needs

    for written in map(UserSet.of, sets):
        of_table = {
            each.name: each
            for each in map(UserSet.of, with_twins)
            if (each.version, each.table) == (written.version, written.table)
        }
        for meant in get_close_matches(written.name.removesuffix(TWIN_SUFFIX), of_table, n=1, cutoff=0.8):
            return (
                f"{written} gets no ports, and may be a mistake: name {of_table[meant]} instead. "
                'If you do mean another set, follow "Enforce ports" in docs/sets-reference.md'
            )
    return ""


def _about_ignored_ports(endpoint: Endpoint, sets: list[str]) -> str:
    last_step = how_to_fill_twins(sets, is_host=endpoint.is_host)
    return (
        f"the ports of this and other entries are ignored, because {' and '.join(sets)} can hold only "
        f"addresses. To enforce them, {_ADD_TWINS}. Then {last_step}"
    )


def _outside_firewall(
    config: Config, table: EndpointTable, policy: Policy, read_by_rules: Container[str] = ()
) -> list[Endpoint]:
    """Return the restricted endpoints outside our firewall, one for all that are alike to these checks."""
    by_kind: dict[object, Endpoint] = {}
    for endpoint in table.endpoints:
        if not governs(config.firewall, endpoint) and (selection := policy.selection(endpoint)).restricted:
            by_kind[selection, endpoint.key in read_by_rules] = endpoint
    return list(by_kind.values())


def _grants(policy: Policy, endpoint: Endpoint) -> Iterator[Grant]:
    for statement in policy.selection(endpoint).deciding:
        yield from (grant for _, grant in parts(statement.grants))


def _at(rule: Rule, message: str) -> Problem:
    return Problem(rule.file, rule.line, rule.column, rule.path, message)
