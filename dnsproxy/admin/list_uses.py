"""The use of a list as a whole, worked out without a look at each of its lines."""

from __future__ import annotations

from array import array
from collections import Counter
from itertools import groupby
from typing import TYPE_CHECKING

from dnsproxy.rules.allowing import allowing_lists

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator

    from dnsproxy.explain.use_watcher import UseWatcher
    from dnsproxy.observe.use_record import PolicyRecord, Use
    from dnsproxy.rules.list_table import ListTable
    from dnsproxy.rules.listed import Listed
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.statements import Statement


def own_records(record: PolicyRecord, listed: Listed) -> Iterator[tuple[int, Use]]:
    """Yield the number of each pattern of a list that has a record of its own, with that record."""
    for entry, use in record.entries.copy().items():  # The event loop may add a record meanwhile.
        for number in listed.with_text(f"{entry}."):
            yield number, use


class Samples:
    """A few lines of each list that stand for all its lines.

    Lines of the same kind and age share their record until one of them is used, so one verdict does for all.
    """

    def __init__(self, watcher: UseWatcher, statements: Iterable[Statement]) -> None:
        self._rows: dict[str, list[int]] = {}  # by the path of the list, as are the next two
        self._stand_ins: dict[str, array[int]] = {}  # for the number of each line
        self._weights: dict[str, Counter[int]] = {}  # how many lines each one stands for

        present = set(statements)
        lists = {listed for statement in present for listed in allowing_lists(statement).values()}
        tables = {listed.path: listed.table for listed in lists}
        special = {path: _rows_with_relatives(table, tables.values()) for path, table in tables.items()}
        for key, policy in watcher.policies.items():
            record = watcher.record.policies.get(key)
            if record is not None and not present.isdisjoint(policy.statements):
                for listed in lists.intersection(policy.lists):
                    special[listed.path].update(number // 2 for number, _ in own_records(record, listed))
        for path, table in tables.items():
            ages = watcher.lists.get(path)
            generations = ages.generations if ages and ages.table is table else array("I", [0]) * len(table)
            self._choose(path, table, generations, special[path])

    def _choose(self, path: str, table: ListTable, generations: array[int], special: set[int]) -> None:
        chosen = self._rows[path] = []
        stand_ins = self._stand_ins[path] = array("I", [0]) * (table.lines[-1] + 1)
        weights = self._weights[path] = Counter()
        first_lines: dict[Hashable, int] = {}
        for line, group in groupby(range(len(table)), table.lines.__getitem__):
            rows, stand_in = list(group), line
            if special.isdisjoint(rows):
                likeness = tuple([(table.kind_numbers[row], generations[row]) for row in rows])
                stand_in = first_lines.setdefault(likeness, line)
            if stand_in == line:
                chosen += rows
            stand_ins[line] = stand_in
            weights[stand_in] += 1

    def rows(self, listed: Listed) -> list[int]:
        """Return the rows of the chosen lines of a list."""
        return self._rows[listed.path]

    def place(self, rule: Rule) -> tuple[str, int, int]:
        """Return the place of an entry, or that of the line which stands for it."""
        if rule.is_listed and rule.file in self._stand_ins and rule.line < len(self._stand_ins[rule.file]):
            return rule.file, self._stand_ins[rule.file][rule.line] or rule.line, rule.column
        return rule.file, rule.line, rule.column

    def count(self, path: str, lines: Iterable[int]) -> int:
        """Return for how many lines of a list some chosen lines stand."""
        return sum(self._weights[path][line] for line in set(lines))


def _rows_with_relatives(table: ListTable, tables: Iterable[ListTable]) -> set[int]:
    """Return the rows whose verdict can depend on more than their kind and age."""
    rows = {len(table) - 1, *table.irregular}  # The last entry of a policy may have to stay.
    # A pattern that stands on two lines is as old as the older one.
    for row in table.overlapping:
        rows.update(table.names.find(table.names[row]))
    for other in tables:
        if other is not table:
            rows.update(row for row, name in enumerate(table.names) if other.names.find(name))
    return rows
