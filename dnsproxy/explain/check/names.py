"""Rules for names that do less than they seem to, for `check` and `why`."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.rules.entries import no_name
from dnsproxy.rules.listed import Listed, ListEntry, grouped
from dnsproxy.util.words import counted
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.policy import Policy

_PRIVATE_ZONES: Final = (".local.", ".svc.", ".internal.", ".lan.", ".home.arpa.")


def notes(policy: Policy, *, private: bool) -> Iterator[Problem]:
    """Yield a note for each name that will open nothing. `private`: the settings permit private addresses."""
    for statement in policy.statements:
        for entry in grouped(statement.grants):
            if isinstance(entry, ListEntry):
                pairs = list(entry.pairs(entry.listed.numbers(_rows_in_private_zones(entry.listed))))
            else:
                pairs = [entry]
            yield from _notes_on_entry(pairs, private=private)


def _notes_on_entry(pairs: list[tuple[Pattern, Grant]], *, private: bool) -> Iterator[Problem]:
    """Yield the notes on one name, or on the lines of one list, whose private names share a note."""
    closed: dict[str, Rule] = {}
    for pattern, grant in pairs:
        if pattern.text.endswith(_PRIVATE_ZONES) and not (private or grant.cidrs):
            closed.setdefault(pattern.written, grant.rule)
        elif wrong := no_name(pattern.written):  # Cilium accepts an address as a name
            yield _note(grant.rule, f"opens nothing: {wrong}")
    if not closed:
        return
    first, *others = closed
    message = (
        f"{first} probably has a private address, which stays closed unless its network is in the setting "
        "`policy.private`, or in the `cidrs` of an EgressPolicy's entry for that name"
    )
    if others:
        message += f". The same goes for {counted(len(others), 'more name', 'more names')} in this list"
    yield _note(closed[first], message)


def _note(rule: Rule, message: str) -> Problem:
    return Problem(rule.file, rule.line, rule.column, rule.path, message)


@lru_cache(8)  # Many policies name the same list. Only `check` comes here, so no daemon keeps the tables.
def _rows_in_private_zones(listed: Listed) -> list[int]:
    rows: set[int] = set()
    for zone in _PRIVATE_ZONES:
        # For `containing`, a line break stands for the end of a name.
        rows.update(listed.table.names.containing(f"{zone.strip('.')}\n"))
    return sorted(rows)


def near_rule(policy: Policy, endpoint: Endpoint, name: bytes) -> str:
    """Return a remark on the endpoint's rule that would match a name with `**.` in place of `*.`, or ""."""
    for grant in _grants_above(policy, endpoint, name):
        rule = grant.rule
        if rule.text.startswith("*."):
            return (
                f"the star in {rule.text} ({rule.file}:{rule.line}) matches only one label; "
                f"*{rule.text} would match any depth"
            )
    return ""


def near_set(policy: Policy, endpoint: Endpoint, name: bytes) -> tuple[str, str] | None:
    """Return a remark and advice if a policy with `mode: sets` has only a name above a wire name."""
    grant = next((grant for grant in _grants_above(policy, endpoint, name) if grant.only_sets), None)
    if grant is None:
        return None
    rule, wider = grant.rule, f"**.{grant.rule.text.removeprefix('*.')}"
    statement = next(each for each in policy.selecting(endpoint) if each.title == rule.policy)
    own_sets = [text for text in grant.sets if text not in statement.sets]
    entry = f'{{pattern: "{wider}", set: {json.dumps(own_sets)}}}' if own_sets else f'"{wider}"'
    advice = f"- {entry}   # under `allow` in {statement.place.file}"
    if rule.is_listed:
        advice += "; for all bare names of the list, give `subdomains: true` to its entry"
    return f"{rule.text} ({rule.place}) does not match it, and {wider} would", advice


def _grants_above(policy: Policy, endpoint: Endpoint, name: bytes) -> Iterator[Grant]:
    """Yield the grants for the names above a wire name, the nearest first, apart from those with `**.`."""
    indexes = policy.selection(endpoint).indexes
    labels = names.labels(name)
    for start in range(1, len(labels)):
        parent = names.from_labels(labels[start:])
        for index in indexes:
            for match in index.match(parent):
                for grant, *_ in index.grants(match).values():  # the first grant of each statement
                    if not grant.rule.text.startswith("**"):
                        yield grant
