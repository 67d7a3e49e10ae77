"""Which names a list loses in another version, in which the lines or the exceptions may have changed."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from dnsproxy.rules.listed import Listed, ListPattern
    from dnsproxy.rules.pattern import Pattern


def doubtful_rows(listed: Listed, other: Listed) -> Sequence[int]:
    """Return the rows of a list that another version lacks, or that a new exception there may touch."""
    table = listed.table
    missing = table.rows_missing_in(other.table)
    domains = {pattern.fixed_labels for pattern, _ in other.exceptions - listed.exceptions}
    if not domains:
        return missing
    rows = {*missing, *table.irregular}  # A search by name would miss rows such as `api-*.example.com`.
    for domain in domains:
        rows.update(table.names.containing(f"{domain}\n"))  # the domain itself, and the names below it
        parent = domain
        while parent := parent.partition(".")[2]:  # The row of a domain above may include it too.
            rows.update(table.names.find(parent))
    return sorted(rows)


def uncovered_rows(
    listed: Listed, rows: Iterable[int], has_all_below: Callable[[str], bool]
) -> Iterator[int]:
    """Yield the rows of a list that no wider pattern covers. `has_all_below` looks for `**.DOMAIN`."""
    has_all_below = lru_cache(has_all_below)  # Most names share their last labels.
    for row in rows:
        parent = listed.table.names[row].partition(".")[2]
        while parent and not has_all_below(parent):
            parent = parent.partition(".")[2]
        if not parent:
            yield row


def missing_parts(pattern: Pattern, own_list: Listed | None, others: Iterable[ListPattern]) -> list[Pattern]:
    """Return what other lists lack of a pattern: all of it, nothing, or the parts that they except.

    What the pattern's `own_list` excepts too is not missed.
    """
    holders = [rows.listed for rows in others if rows.has(pattern)]
    if any(not holder.exceptions for holder in holders):
        return []
    if not holders and not (own_list and own_list.exceptions):  # the usual case, which needs no examples
        return [pattern]

    def is_missed(name: bytes) -> bool:
        counts = pattern.matches(name) and (own_list is None or bool(own_list.matching(name)))
        return counts and not any(holder.matching(name) for holder in holders)

    if any(map(is_missed, pattern.examples())):
        return [pattern]
    # The examples of `**.example.com` do not show that an exception takes `www.example.com` out of it.
    zone = names.from_text(f"{pattern.fixed_labels}.")
    parts: set[Pattern] = set()
    for holder in holders:
        if holder.has_exception_below(zone):
            parts.update(part for part, _ in holder.exceptions if pattern.fixed_labels in part.text)
    missed = (part for part in parts if any(map(is_missed, part.examples())))
    return sorted(missed, key=lambda part: part.text)
