"""The last use of an endpoint's entries, and those that can be deleted."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.admin.state import SHORT, Row, State, Time
from dnsproxy.errors import KernelError
from dnsproxy.explain.unused import entries_to_keep, has_open_dns_port, unobserved_entries
from dnsproxy.rules.allowing import entry_key, name_entries, other_entries, policy_key
from dnsproxy.rules.statements import lists_of
from dnsproxy.util import times

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.statements import Statement

_REPEATED: Final = "a YAML alias repeats it in a list that may need it: keep it"


@dataclass
class UseRow(Row):
    """The use of an allowing entry by all endpoints that its policy selects.

    `unknown` says why it can be used unseen. The seconds count only watched time: all of it, and the part in
    which the entry has certainly been idle. `advice` is for an unused entry that cannot simply be deleted.
    """

    policy: str
    path: str
    text: str
    at: str
    unknown: str | None = None
    last_used: Time | None = None
    watched_since: Time | None = None
    watched_seconds: int = 0
    idle_seconds: int = 0
    advice: str | None = None


@dataclass
class UnusedRow(Row):
    """The entries that were idle for the given time: all `unused` ones can be deleted, the `kept` ones not.

    The `too-new` ones have not been watched for that long, and the use of the `unknown` ones cannot be seen.
    """

    unused: list[UseRow] = field(default_factory=list)
    kept: list[UseRow] = field(default_factory=list)
    too_new: list[UseRow] = field(default_factory=list)
    unknown: list[UseRow] = field(default_factory=list)


def uses(state: State, endpoint: Endpoint, statement: Statement) -> Iterator[tuple[Rule, UseRow]]:
    """Yield each allowing entry of a statement with its row. `endpoint` tells whose labels are meant."""
    unobserved = unobserved_entries(statement)
    for rule in dict.fromkeys(chain(name_entries(statement), other_entries(statement))):
        yield rule, use_of(state, endpoint, statement, rule, unobserved.get(rule))


def use_of(state: State, endpoint: Endpoint, statement: Statement, rule: Rule, unknown: str | None) -> UseRow:
    """Return the row of one entry. `unknown` is its reason in `unobserved_entries`."""
    row = UseRow(rule.policy, rule.path, rule.text, rule.place, unknown)
    key = policy_key(rule, endpoint, state.exchange.seen.key_of)
    policy, record = state.uses.policies.get(key), state.uses.record.policies.get(key)
    if policy and record and statement in policy.statements:
        row.unknown = row.unknown or policy.unobserved
        if use := record.entries.get(entry_key(rule)):
            if use.used_date is not None:
                row.last_used = times.to_text(use.used_date)
            if row.unknown is None:
                row.watched_since = times.to_text(use.added_date)
                row.watched_seconds = max(0, int(record.watched - use.added))
                row.idle_seconds = int(record.idle_seconds(use))
    return row


async def unused(state: State, endpoint: Endpoint, seconds: float) -> UnusedRow:
    """Sort an endpoint's entries by whether they can go. Raises DnsproxyError or OSError."""
    policy = state.plan.policy
    own = set(policy.selecting(endpoint))
    # With YAML's aliases, one line can be an entry of several lists in its file.
    files = {statement.place.file for statement in own if statement.place.line}
    files |= lists_of(own)  # Policies share list files too.
    statements = [
        statement
        for statement in policy.statements
        if statement in own or not files.isdisjoint((statement.place.file, *statement.lists))
    ]
    await _catch_up(state, endpoint, statements)

    result = UnusedRow()
    candidates: list[tuple[Rule, UseRow]] = []
    needed: set[tuple[str, int, int]] = set()
    for statement in statements:
        for rule, row in (await _judged(state, endpoint, statement, seconds)).items():
            if rule.line and (row.idle_seconds < seconds or row.advice):
                needed.add((rule.file, rule.line, rule.column))
            if statement not in own:
                continue
            if row.unknown:
                result.unknown.append(row)
            elif row.idle_seconds >= seconds:
                candidates.append((rule, row))
            elif row.last_used is None:
                result.too_new.append(row)
    for rule, row in candidates:
        is_needed = (rule.file, rule.line, rule.column) in needed
        if is_needed and rule.is_listed and not row.advice:
            continue  # Its line is in use, for the names below it or by another policy.
        if row.advice or is_needed:
            row.advice = row.advice or _REPEATED
            result.kept.append(row)
        else:
            result.unused.append(row)
    return result


async def _catch_up(state: State, endpoint: Endpoint, statements: list[Statement]) -> None:
    """Look for the connections of the last hour, which the timers may not have reported yet."""
    await state.uses.update()
    if not state.plan.caches.passes.reads_notes:
        return
    if not await state.tracker.pass_now():
        raise KernelError(str(state.tracker.problem))
    keys = {user.key for statement in statements for user in _users(state, endpoint, statement)}
    for key in keys:
        await state.uses.read_notes(key, with_zombies=True)
    await state.uses.update()


async def _judged(
    state: State, endpoint: Endpoint, statement: Statement, seconds: float
) -> dict[Rule, UseRow]:
    """Return the rows of a statement, with advice for the unused entries that have to stay."""
    rows = {}
    for rule, row in uses(state, endpoint, statement):
        rows[rule] = row
        if len(rows) % SHORT == 1:
            await asyncio.sleep(0)
    idle = {rule for rule, row in rows.items() if row.idle_seconds >= seconds}
    selections = set(map(state.plan.policy.selection, _users(state, endpoint, statement)))
    needs_name = any(has_open_dns_port(selection.statements) for selection in selections)
    for rule, advice in entries_to_keep(statement, idle, needs_name=needs_name).items():
        rows[rule].advice = advice
    return rows


def _users(state: State, endpoint: Endpoint, statement: Statement) -> list[Endpoint]:
    """Return all endpoints that the policy of a statement selects."""
    rule = next(name_entries(statement), None)
    if rule is None:
        return []
    policy = state.uses.policies.get(policy_key(rule, endpoint, state.exchange.seen.key_of))
    return list(policy.endpoints.values()) if policy else []
