"""Notes on statements that are valid, but have no effect or a surprising one."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Protocol

from dnsproxy.errors import Problem
from dnsproxy.rules import containers
from dnsproxy.rules.fields import PROTOCOLS
from dnsproxy.rules.resolvers import rules_at
from dnsproxy.rules.statements import Statement, labels_of
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.peers import Rule


class _Policy(Protocol):
    def selecting(self, endpoint: Endpoint) -> Iterable[Statement]: ...

    def may_ask(self, endpoint: Endpoint, name: bytes) -> bool: ...


def beyond_sets(policy: _Policy, endpoints: Iterable[Endpoint]) -> list[Problem]:
    """Return notes on the rules of some endpoints that need more of a firewall than its sets."""
    rules = dict.fromkeys(
        access.rule
        for statement in _selecting_any(policy, endpoints)
        for access in statement.opened + statement.denials
        if not (access.unconditional and access.every_port and access in statement.denials)
    )
    message = (
        "not enforced here: the sets hold addresses of names only. Set `firewall.inside` for clients, or "
        "`firewall.host` for this host, and dnsproxy keeps the rules as well"
    )
    return [Problem(rule.file, rule.line, rule.column, rule.path, message) for rule in rules]


def review(policy: _Policy, stated: Sequence[Statement], endpoints: Sequence[Endpoint]) -> list[Problem]:
    """Return notes on statements that select nobody, misplace `**`, or open names that cannot be queried."""
    chosen = _selecting_any(policy, endpoints)
    of_files = (statement for statement in stated if statement.namespace != containers.SOURCE)
    notes = _selecting_nobody([statement for statement in of_files if statement not in chosen], endpoints)
    notes += _stray_stars(stated)
    doubtful = {statement: _without_dns_rule(statement) for statement in chosen}
    noted: set[Rule] = set()
    for endpoint in endpoints:
        for statement in policy.selecting(endpoint):
            for rule, name in doubtful[statement]:
                if rule not in noted and not policy.may_ask(endpoint, name):
                    noted.add(rule)
                    notes.append(_may_not_ask(endpoint, rule, name))
    return notes


def _selecting_any(policy: _Policy, endpoints: Iterable[Endpoint]) -> dict[Statement, None]:
    return dict.fromkeys(chain.from_iterable(map(policy.selecting, endpoints)))


def _without_dns_rule(statement: Statement) -> list[tuple[Rule, bytes]]:
    """Return the grants whose pattern has no DNS rule in the same statement, each with an example name."""
    dns_rules = list(rules_at([statement], PROTOCOLS["UDP"], DNS_PORT, None))
    patterns = {pattern for dns in dns_rules for pattern, _ in dns.names or ()}
    if any(pattern.everything for pattern in patterns):
        return []
    return [(grant.rule, _witness(pattern)) for pattern, grant in statement.grants if pattern not in patterns]


def _witness(pattern: Pattern) -> bytes:
    """Return an example of a name that a pattern matches."""
    front = [b"x", b"x"] if pattern.deep or pattern.everything else []
    return names.from_labels(front + [b"x".join(pieces) for pieces in pattern.labels])


def _may_not_ask(endpoint: Endpoint, rule: Rule, name: bytes) -> Problem:
    asked = names.to_text(name).removesuffix(".")
    message = (
        f"{endpoint.key} may connect but may not ask: no DNS rule allows {asked}. Add one (`rules: {{dns: "
        "[...]}` for port 53), or write an EgressPolicy, where one line does both"
    )
    return Problem(rule.file, rule.line, rule.column, rule.path, message)


def _stray_stars(stated: Iterable[Statement]) -> list[Problem]:
    """Return a note for each entry with a `**` that means one star only."""
    entries = (
        (pattern, rule)
        for statement in stated
        for pattern, rule in chain(
            ((pattern, grant.rule) for pattern, grant in statement.grants),
            (entry for dns in statement.dns_rules for entry in dns.names or ()),
        )
    )
    message = "`**` means one `*` here, which matches no dot: only `**.` in front stands for whole labels"
    rules = dict.fromkeys(rule for pattern, rule in entries if pattern.stray_stars)
    return [Problem(each.file, each.line, each.column, each.path, message) for each in rules]


def _selecting_nobody(stated: Sequence[Statement], endpoints: Iterable[Endpoint]) -> list[Problem]:
    """Return a note for each of these statements, with the labels that endpoints have instead."""
    known: dict[str, dict[str, str]] = {}  # the values of each label, with the namespace of one endpoint
    for endpoint in endpoints if stated else ():
        for key, values in labels_of(endpoint).items():
            known.setdefault(key, {}).update(dict.fromkeys(values, endpoint.namespace))
    notes = []
    for statement in stated:
        key, value = statement.one_label() or ("", "")
        found, namespace = known.get(key, {}), statement.namespace
        hint = "the host counts only by reserved:host, or once an Endpoint document named host declares it"
        if value in found and namespace not in (None, found[value]):
            hint = f"the one with {key}: {value} is in the namespace {found[value]}"
        elif found and value not in found:
            hint = f"none has {key}: {value}, there is {', '.join(sorted(found)[:5])}"
        where = "" if namespace is None else f" in the namespace {namespace}"
        notes.append(replace(statement.place, message=f"selects no endpoint{where}; {hint}"))
    return notes
