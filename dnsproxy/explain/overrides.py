"""Finds the denial that would override an entry of `allow` or a grant, so that nobody is told to make one."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.explain.judge import rule_place
from dnsproxy.rules.denials import denial_of
from dnsproxy.rules.fields import EVERY_PORT
from dnsproxy.rules.peers import address_spans
from dnsproxy.rules.ports import by_protocol
from dnsproxy.rules.selection import Selection
from dnsproxy.util import spans
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.documents import Allow
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.fields import PortRange
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement
    from dnsproxy.wire.addresses import Network

_ANY_TEXT: Final = b"_-_"  # stands for a star: no entry has it, so only another star matches it


def of_name(policy: Policy, endpoint: Endpoint, name: bytes) -> str:
    """Return the deny entry that matches a wire name, also one in audit mode; "" if there is none."""
    denied_names = policy.selection(endpoint).denied_names
    denial = denial_of(denied_names, name) if denied_names else None
    return rule_place(denial.rule) if denial else ""


def of_entry(policy: Policy, endpoint: Endpoint, entry: Allow) -> str:
    """Return the enforced denial that leaves nothing of an entry, or ""."""
    if entry.names is not None:
        return of_pattern(policy, endpoint, entry.names)
    if entry.address is None:
        return ""
    ports = tuple(chain.from_iterable(entry.ports)) if entry.ports else EVERY_PORT
    return _of_network(policy.selection(endpoint), entry.address, ports)


def of_pattern(policy: Policy, endpoint: Endpoint, pattern: Pattern) -> str:
    """Return the enforced deny entry that matches all names of a pattern, or ""."""
    return _of_pattern(policy.selection(endpoint), pattern)


def _of_pattern(selection: Selection, pattern: Pattern) -> str:
    if not selection.refuses_names:
        return ""
    denials = [denial_of(selection.denied_names, name) for name in _examples(pattern)]
    enforced = [denial for denial in denials if denial is not None and not denial.audit]
    return rule_place(enforced[0].rule) if len(enforced) == len(denials) else ""


def inside_pattern(policy: Policy, endpoint: Endpoint, pattern: Pattern) -> Iterator[Rule]:
    """Yield the enforced deny entries that take some names out of a pattern."""
    if not policy.selection(endpoint).refuses_names:
        return
    fixed_end = pattern.text.rpartition("*")[2]  # spares most of the work for a long list
    for statement in policy.selecting(endpoint):
        for denied, rule in () if statement.audit else statement.denied_names:
            if denied.text.endswith(fixed_end) and any(map(pattern.matches, _examples(denied))):
                yield rule


def _examples(pattern: Pattern) -> list[bytes]:
    """Return wire names that stand for all names of a pattern."""
    labels = [_ANY_TEXT.join(pieces) for pieces in pattern.labels]
    # No list of `*.`, `*.*.` and so on is expected to reach the last depth, so only `**.` matches there.
    depths = (1, 2, 3, 20) if pattern.deep or pattern.everything else (0,)
    return [names.from_labels([_ANY_TEXT] * depth + labels) for depth in depths]


def _of_network(selection: Selection, network: Network, ports: tuple[PortRange, ...]) -> str:
    wanted = address_spans([(network, ())], network.version)
    wanted_ports = by_protocol(ports).items()
    for merged in selection.connections.enforced.denied:
        closed = by_protocol(merged.ports)
        has_ports = not any(
            spans.subtract(numbers, closed.get(protocol, ())) for protocol, numbers in wanted_ports
        )
        for denial in (merged.parts or (merged,)) if has_ports else ():
            if denial.peers.anyone or not spans.subtract(wanted, denial.peers.addresses(network.version)):
                return rule_place(denial.rule)
    return ""


def notes(policy: Policy, endpoints: Iterable[Endpoint]) -> Iterator[Problem]:
    """Yield a note for each entry that is wholly denied to all endpoints that its policy selects."""
    companies: dict[Statement, list[Selection]] = {}
    for selection in dict.fromkeys(map(policy.selection, endpoints)):
        for statement in selection.statements:
            companies.setdefault(statement, []).append(selection)
    for statement in policy.statements:
        # The pods and containers of a statement are not known here, so it is judged alone.
        first, *others = companies.get(statement) or [Selection.of((statement,), policy.enforcement)]
        denials = _overridden(statement, first)
        for selection in others:
            also_denied = _overridden(statement, selection) if denials else {}
            denials = {rule: denial for rule, denial in denials.items() if rule in also_denied}
        for rule, denial in denials.items():
            text = f"this entry has no effect, because {denial} denies all of it; remove one of the two"
            yield Problem(rule.file, rule.line, rule.column, rule.path, text)


def _overridden(statement: Statement, selection: Selection) -> dict[Rule, str]:
    """Return the entries of a statement that nothing is left of, each with its denial."""
    denials = {grant.rule: _of_pattern(selection, pattern) for pattern, grant in statement.grants}
    # Only `allow` has one network for each entry; a rule of Cilium can have many peers.
    for access in statement.opened if statement.allow_line else ():
        for network, _ in access.peers.networks:
            denials[access.rule] = _of_network(selection, network, access.ports)
    return {rule: denial for rule, denial in denials.items() if denial}


def message(subject: str, denial: str) -> str:
    """Return the error for an attempt to allow something that is denied."""
    return f"cannot allow {subject}: it is denied by {denial}, which overrides every allow; change that entry"
