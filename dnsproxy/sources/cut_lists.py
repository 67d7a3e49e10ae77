"""Notices a list that has lost most of its names, as one does whose download was cut off."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DocumentError
from dnsproxy.sources import list_files
from dnsproxy.sources.documents.list_reader import read_table

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.rules.list_table import ListTable
    from dnsproxy.rules.statements import Statement

_LONG_LIST: Final = 100  # names; a shorter list can lose half of them by an ordinary edit


class CutList(NamedTuple):
    """A list with its numbers of names. With `is_held`, its former version is still in force."""

    path: str
    before: int
    after: int
    is_held: bool

    def __str__(self) -> str:
        return f"{self.path} has lost {self.before - self.after:,} of its {self.before:,} names"


class ListGuard:
    """Reads the lists of one load, and compares each with its version in the statements that are in force."""

    def __init__(self, in_force: Iterable[Statement], *, holds: bool) -> None:
        self.cut: dict[str, CutList] = {}  # by path
        self._holds = holds
        # A list can stand under `deny` and under another key, and has other names in each case.
        self._former: dict[str, dict[bool, ListTable]] = {}
        for statement in in_force:
            for rule, listed in statement.named_lists.items():
                denies = rule.key == "deny"
                self._former.setdefault(listed.path, {})[denies] = listed.table
        self._new_tables: list[ListTable] = []  # While we keep them, the parser need not read them again.

    def read(self, policy_file: str, path: str) -> str:
        """Return the text of a list, or its former text if the new one is held back."""
        text = list_files.read(policy_file, path, may_be_empty=True)
        for denies, former in self._former.get(path, {}).items():
            if text == former.text or _size(former) < _LONG_LIST:
                continue
            try:
                table = read_table(path, text, denies=denies)
            except DocumentError:
                continue  # The parser reports this, unless the entry has moved to another key.
            self._new_tables.append(table)
            if 2 * _size(table) < _size(former):
                self.cut[path] = CutList(path, _size(former), _size(table), is_held=self._holds)
                if self._holds:
                    return former.text
                break
        list_files.refuse_empty(path, text)
        return text


def _size(table: ListTable) -> int:
    return len(table) + len(table.addresses)
