"""What the policies expect of the user's own firewall rules, for an endpoint that ours does not filter."""

from __future__ import annotations

from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.rules.default_sets import opens_names
from dnsproxy.rules.grants import has_user_set
from dnsproxy.rules.lint import example_name
from dnsproxy.rules.listed import expanded

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.listed import Listed
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement

_MOST_ENTRIES: Final = 1_000  # of one policy, for which other entries with the same name are looked for
_ROWS_OF_LIST: Final = 10


def lacks_sets_mode(statement: Statement) -> bool:
    """Tell whether a statement has the form in which the manual of 0.5.0 filled sets and refused nothing."""
    return (
        statement.refuses
        and bool(statement.allow_line)
        and any(dns.everything for dns in statement.dns_rules)
    )


def expects_restriction(policy: Policy, endpoint: Endpoint) -> bool:
    """Tell whether the policies mean an endpoint to reach the addresses in its sets, and no others."""
    selection = policy.selection(endpoint)
    if not selection.restricted or selection.only_records:
        return False
    if any(statement.sets for statement in selection.deciding):
        return True
    return any(map(opens_names, selection.deciding)) and not any(map(lacks_sets_mode, selection.deciding))


def restricting_sets(policy: Policy, endpoint: Endpoint) -> list[str]:
    """Return the sets that an endpoint's policies name, apart from those with `mode: sets`."""
    return sorted(set(chain.from_iterable(map(policy.sets_of, policy.selection(endpoint).deciding))))


def is_restricted_by_user_sets(policy: Policy, endpoint: Endpoint) -> bool:
    """Tell whether the policies restrict an endpoint to the user's sets, or will when its audit ends."""
    selection = policy.selection(endpoint)
    if not (selection.restricted and has_user_set(restricting_sets(policy, endpoint))):
        return False
    return any(each.sets for each in selection.deciding) or not any(map(lacks_sets_mode, selection.deciding))


def is_audited_with_sets(policy: Policy, endpoint: Endpoint) -> bool:
    """Tell whether an endpoint is in the audit that comes before its restriction to the user's sets."""
    return policy.selection(endpoint).audited and is_restricted_by_user_sets(policy, endpoint)


def blocks_names(policy: Policy, endpoint: Endpoint) -> bool:
    """Tell whether the proxy refuses some queries of an endpoint."""
    selection = policy.selection(endpoint)
    is_limited = selection.restricted and not selection.only_records
    return selection.refuses_names or (is_limited and not policy.may_ask_everything(endpoint))


def misses_user_sets(policy: Policy, endpoint: Endpoint, grants: Iterable[Grant]) -> bool:
    """Tell whether an endpoint is restricted by sets of the user's, and some grants fill none of them."""
    wanted = {name for name in restricting_sets(policy, endpoint) if has_user_set([name])}
    filled = chain.from_iterable(grant.sets for grant in grants)
    return bool(wanted) and wanted.isdisjoint(filled) and expects_restriction(policy, endpoint)


def names_without_set(policy: Policy, endpoint: Endpoint) -> Iterator[tuple[Problem, Grant]]:
    """Yield the first entry of each policy whose addresses miss the user's sets that other entries fill."""
    if not misses_user_sets(policy, endpoint, ()):  # Then no entry can miss them.
        return
    view = policy.view(endpoint)
    for statement in policy.selection(endpoint).deciding:
        if has_user_set(statement.sets):  # Each of its entries has these sets.
            continue
        for pattern, grant in islice(_entries_without_user_set(statement), _MOST_ENTRIES):
            # Another entry may put the same name into the sets.
            if misses_user_sets(policy, endpoint, view.grants(example_name(pattern)).grants):
                yield _without_set(endpoint, grant), grant
                break


def _entries_without_user_set(statement: Statement) -> Iterator[tuple[Pattern, Grant]]:
    for pattern, grant in expanded(statement.grants, _first_rows):
        opens_nothing = grant.ports is not None and not grant.ports
        if not (opens_nothing or has_user_set(grant.sets)):
            yield pattern, grant


def _first_rows(listed: Listed) -> range:
    """Return the rows that stand for a whole list. All its names have the same sets."""
    return range(min(len(listed.table), _ROWS_OF_LIST))


def _without_set(endpoint: Endpoint, grant: Grant) -> Problem:
    rule = grant.rule
    message = f"{endpoint.key} may resolve {rule.text}, but its addresses go into none of your sets"
    if grant.sets:
        message += f", because the bare name {grant.sets[0]} means a set in the table of dnsproxy"
    return Problem(rule.file, rule.line, rule.column, rule.path, message)


def advice_on_sets(policy: Policy, endpoint: Endpoint) -> str:
    """Return how to put a name into the sets of an endpoint's other names."""
    deciding = policy.selection(endpoint).deciding
    choices = {statement.sets for statement in deciding if has_user_set(statement.sets)}
    # A set of a single entry may admit SSH or route into a VPN, so it is never proposed.
    names = choices.pop() if len(choices) == 1 else ("4#inet#TABLE#SET", "6#inet#TABLE#SET")
    listed = ", ".join(f'"{name}"' for name in names)
    return f"write `set: [{listed}]` in the `spec` of that policy, or in the entry"
