"""The last use of an endpoint's entries, and those that can be deleted."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.admin.list_uses import Samples, own_records
from dnsproxy.admin.state import Row, State, Time
from dnsproxy.errors import KernelError
from dnsproxy.explain.status.enforcement import is_filtered
from dnsproxy.explain.unused import UnobservedEntries, entries_of_daemon, entries_to_keep, has_open_dns_port
from dnsproxy.rules.allowing import allowing_lists, entry_key, name_entries, other_entries, policy_key
from dnsproxy.rules.endpoints import HOST_KEY
from dnsproxy.rules.statements import lists_of
from dnsproxy.util import times
from dnsproxy.util.words import counted

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping

    from dnsproxy.observe.use_record import PolicyRecord, Use
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.listed import Listed, RowChoice
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.statements import Statement

_Group: TypeAlias = "list[tuple[Rule, UseRow]]"

_REPEATED: Final = "a YAML alias repeats it in a list that may need it: keep it"


@dataclass
class UseRow(Row):
    """The use of an allowing entry by all endpoints that its policy selects.

    `unknown` says why it can be used unseen. The seconds count only watched time: all of it, and the part in
    which the entry has certainly been idle. `advice` is for an unused entry that cannot simply be deleted.

    A row for a whole list has its number of `lines`, and of those that were ever used. Among the unused
    entries, it stands for `selected-lines` of them. `exceptions` sums up the names that do not count.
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
    lines: int | None = field(default=None, kw_only=True)
    used_lines: int | None = field(default=None, kw_only=True)
    selected_lines: int | None = field(default=None, kw_only=True)
    exceptions: str | None = field(default=None, kw_only=True)


@dataclass
class UnusedRow(Row):
    """The entries that were idle for the given time: all `unused` ones can be deleted, the `kept` ones not.

    The `too-new` ones have not been watched for that long, and the use of the `unknown` ones cannot be seen.
    `under-own-rules` says that the user's rules restrict the endpoint, so short connections can be missed.
    """

    unused: list[UseRow] = field(default_factory=list)
    kept: list[UseRow] = field(default_factory=list)
    too_new: list[UseRow] = field(default_factory=list)
    unknown: list[UseRow] = field(default_factory=list)
    under_own_rules: bool = field(default=False, kw_only=True)


def unobserved_entries(state: State, endpoint: Endpoint, statement: Statement) -> UnobservedEntries:
    """Return the entries of a statement whose use by an endpoint cannot be seen."""
    return UnobservedEntries(statement, under_own_rules=not is_filtered(state.settings.firewall, endpoint))


def uses(
    state: State, endpoint: Endpoint, statement: Statement, rows: RowChoice | None = None
) -> Iterator[tuple[Rule, UseRow]]:
    """Yield each allowing entry of a statement with its row, and of each list some `rows` or all.

    `endpoint` tells whose labels are meant.
    """
    unobserved = unobserved_entries(state, endpoint, statement)
    seen: set[Rule] = set()
    for rule in chain(name_entries(statement, rows), other_entries(statement)):
        if rule not in seen:
            seen.add(rule)
            yield rule, use_of(state, endpoint, statement, rule, unobserved.reason(rule))


def use_of(state: State, endpoint: Endpoint, statement: Statement, rule: Rule, unknown: str | None) -> UseRow:
    """Return the row of one entry. `unknown` is its reason in `UnobservedEntries`."""
    row = UseRow(rule.policy, rule.path, rule.text, rule.place, unknown)
    key = policy_key(rule, endpoint, state.exchange.seen.key_of)
    policy, record = state.uses.policies.get(key), state.uses.record.policies.get(key)
    if policy and record and statement in policy.statements:
        row.unknown = row.unknown or state.uses.why_unknown(policy)
        if use := state.uses.use_of(key, entry_key(rule)):
            _fill_in(row, record, use)
    return row


def _fill_in(row: UseRow, record: PolicyRecord, use: Use) -> None:
    if use.used_date is not None:
        row.last_used = times.to_text(use.used_date)
    if row.unknown is None:
        row.watched_since = times.to_text(use.added_date)
        row.watched_seconds = max(0, int(record.watched - use.added))
        row.idle_seconds = int(record.idle_seconds(use))


def use_of_list(state: State, endpoint: Endpoint, statement: Statement, rule: Rule) -> UseRow:
    """Return one row for an entry that names a list. It reads all records of the policy, so use a thread."""
    listed, unknown = statement.named_lists[rule], unobserved_entries(state, endpoint, statement).reason(rule)
    row = UseRow(rule.policy, rule.path, rule.text, rule.place, unknown, lines=listed.table.line_count)
    row.exceptions = _exceptions_text(listed)
    key = policy_key(rule, endpoint, state.exchange.seen.key_of)
    policy, record = state.uses.policies.get(key), state.uses.record.policies.get(key)
    if not (policy and record and listed in policy.lists):  # The use of `deny` is not recorded.
        return row
    row.unknown = row.unknown or state.uses.why_unknown(policy)
    own = list(own_records(record, listed))
    row.used_lines = len({listed.table.lines[number // 2] for number, use in own if use.used is not None})
    records = [use for _, use in own]
    records += filter(None, map(record.entries.get, policy.lists[listed].keys(listed)))
    if records:
        oldest = min(records, key=attrgetter("added"))
        latest = max(records, key=lambda use: use.used_date or 0)
        _fill_in(row, record, oldest._replace(used_date=latest.used_date, used=latest.used))
    return row


def _exceptions_text(listed: Listed) -> str | None:
    shown = [pattern.written for pattern in listed.excepted]
    if len(shown) > 2:  # They would not fit into a column.
        shown = [f"{len(shown)} names"]
    if own := listed.table.exceptions:
        shown.append(f"{counted(own.line_count, 'line', 'lines')} with @@")
    return ", ".join(shown) or None


async def unused(state: State, endpoint: Endpoint, seconds: float, *, summary: bool = False) -> UnusedRow:
    """Sort an endpoint's entries by whether they can go. Raises DnsproxyError or OSError.

    In a `summary`, the lines of a list that are sorted alike have one row.
    """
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
    samples = await asyncio.to_thread(Samples, state.uses, statements)

    # Unlike our own firewall, the user's rules restrict the daemon too.
    of_daemon = entries_of_daemon(state) if HOST_KEY in state.uses.restricted_by_user else set()
    judged: dict[Statement, dict[Rule, UseRow]] = {}
    for statement in statements:
        selections = set(map(policy.selection, _users(state, endpoint, statement)))
        needs_name = any(has_open_dns_port(selection.statements) for selection in selections)
        rows = None if statement in own and not summary else samples.rows
        entries = uses(state, endpoint, statement, rows)
        judged[statement] = await asyncio.to_thread(
            _judged, entries, statement, seconds, needs_name, rows, of_daemon
        )
    groups = await asyncio.to_thread(_sorted, judged, own, samples, seconds)
    under_own_rules = endpoint.key in state.uses.restricted_by_user
    if not summary:
        return UnusedRow(*([row for _, row in group] for group in groups), under_own_rules=under_own_rules)

    of_lists: dict[tuple[str, str], UseRow] = {}
    for statement in own:
        for rule in allowing_lists(statement):
            of_lists[rule.policy, rule.path] = await asyncio.to_thread(
                use_of_list, state, endpoint, statement, rule
            )
    summaries = [await asyncio.to_thread(_summarised, group, of_lists, samples) for group in groups]
    return UnusedRow(*summaries, under_own_rules=under_own_rules)


def _sorted(
    judged: Mapping[Statement, Mapping[Rule, UseRow]],
    own: Container[Statement],
    samples: Samples,
    seconds: float,
) -> tuple[_Group, _Group, _Group, _Group]:
    """Return the entries of the `own` statements in the groups of `UnusedRow`."""
    deletable: _Group = []
    kept: _Group = []
    too_new: _Group = []
    unknown: _Group = []
    candidates: _Group = []
    needed: set[tuple[str, int, int]] = set()
    for statement, rows in judged.items():
        for rule, row in rows.items():
            if rule.line and (row.idle_seconds < seconds or row.advice):
                needed.add(samples.place(rule))
            if statement not in own:
                continue
            if row.unknown:
                unknown.append((rule, row))
            elif row.idle_seconds >= seconds:
                candidates.append((rule, row))
            elif row.last_used is None:
                too_new.append((rule, row))
    for rule, row in candidates:
        is_needed = samples.place(rule) in needed
        if is_needed and rule.is_listed and not row.advice:
            continue  # Its line is in use, for the names below it or by another policy.
        if row.advice or is_needed:
            row.advice = row.advice or _REPEATED
            kept.append((rule, row))
        else:
            deletable.append((rule, row))
    return deletable, kept, too_new, unknown


def _summarised(group: _Group, of_lists: Mapping[tuple[str, str], UseRow], samples: Samples) -> list[UseRow]:
    """Return the rows of a group, with one for all lines of each list."""
    result = []
    lines: dict[tuple[str, str], _Group] = {}
    for rule, row in group:
        if rule.is_listed and (rule.policy, rule.path) in of_lists:
            lines.setdefault((rule.policy, rule.path), []).append((rule, row))
        else:
            result.append(row)
    for entry, members in lines.items():
        whole, path = of_lists[entry], members[0][0].file
        youngest = min((row for _, row in members), key=attrgetter("watched_seconds"))
        result.append(
            replace(
                youngest,
                text=whole.text,
                at=path,
                last_used=max((row.last_used for _, row in members if row.last_used), default=None),
                idle_seconds=min(row.idle_seconds for _, row in members),
                lines=whole.lines,
                used_lines=whole.used_lines,
                selected_lines=samples.count(path, (rule.line for rule, _ in members)),
            )
        )
    return result


async def _catch_up(state: State, endpoint: Endpoint, statements: list[Statement]) -> None:
    """Look for the connections of the last hour, which the timers may not have reported yet."""
    await state.uses.update()
    await state.uses.follow_own_rules()
    reads_notes = state.plan.caches.passes.reads_notes
    if not (reads_notes or state.uses.restricted_by_user):
        return
    # Under the user's rules, a failed pass makes the use unknown instead.
    if not await state.tracker.pass_now() and reads_notes:
        raise KernelError(str(state.tracker.problem))
    keys = {user.key for statement in statements for user in _users(state, endpoint, statement)}
    for key in keys:
        await state.uses.read_notes(key, with_zombies=True)
    await state.uses.update()


def _judged(
    entries: Iterable[tuple[Rule, UseRow]],
    statement: Statement,
    seconds: float,
    needs_name: bool,
    rows: RowChoice | None,
    of_daemon: set[Rule],
) -> dict[Rule, UseRow]:
    """Return the rows of a statement's entries, with advice for the unused ones that have to stay."""
    found = dict(entries)
    idle = {rule for rule, row in found.items() if row.idle_seconds >= seconds}
    for rule in idle & of_daemon:
        found[rule].advice = "dnsproxy itself can need it at any time: keep it"
    idle -= of_daemon
    for rule, advice in entries_to_keep(statement, idle, needs_name=needs_name, rows=rows).items():
        found[rule].advice = advice
    return found


def _users(state: State, endpoint: Endpoint, statement: Statement) -> list[Endpoint]:
    """Return all endpoints that the policy of a statement selects."""
    rule = next(name_entries(statement), None)
    if rule is None:
        return []
    policy = state.uses.policies.get(policy_key(rule, endpoint, state.exchange.seen.key_of))
    return list(policy.endpoints.values()) if policy else []
