"""Turns an entry with the key `file` into the entries that the lines of its list stand for.

A list may come from a stranger. So a line gives only a subject, and may narrow the ports. All else comes from
the entry, which the operator wrote.
"""

from __future__ import annotations

import os
from dataclasses import replace
from itertools import chain, product
from pathlib import PurePath
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias, TypeVar

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.rules.annotation_keys import CHECK_ANNOTATION
from dnsproxy.rules.grants import TCP
from dnsproxy.rules.list_table import ListLine, ListTable, SkippedLines
from dnsproxy.rules.listed import Listed, ListPattern, rule_of_line
from dnsproxy.rules.ports import WEB_PORTS, PortRange, port_set
from dnsproxy.sources.documents.documents import NO_LIST_HERE, Allow, Deny, Resolve, denied_on_all_ports
from dnsproxy.sources.documents.fields import CheckedPorts
from dnsproxy.sources.documents.list_reader import (
    LIST_ERROR,
    MAX_ERRORS,
    MAY_BE_CUT,
    TOO_MANY_ENTRIES,
    list_error,
    read_table,
    skipped_lines,
)
from dnsproxy.util.yaml.yamldoc import Document, check
from dnsproxy.util.yaml.yamlparse import Budget, LimitError

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator

    from dnsproxy.rules.peers import Rule

# Takes the paths of a policy file and of a list, and returns the list's text or raises DocumentError.
ListReader: TypeAlias = "Callable[[str, str], str]"
_Ports: TypeAlias = list[tuple[PortRange, ...]]
E = TypeVar("E", Resolve, Deny)

MAX_LINES: Final = 2_000_000  # of all lists together
MAX_SIZE: Final = 128 << 20  # characters of all lists together


def path_of(policy_file: str, name: str) -> str:
    """Return the path of the list that an entry names."""
    return str(PurePath(policy_file).parent / name)


class ListFiles:
    """The lists of one load. Each is read, counted and compiled once, however many entries name it.

    Under `deny`, `*.NAME` includes NAME itself if the entry has `subdomains`.
    """

    def __init__(self, read: ListReader) -> None:
        self._read = read
        self._texts: dict[tuple[PurePath, str], str] = {}
        self._distinct: dict[str, str] = {}  # so that equal texts are one object
        self._tables: dict[tuple[str, bool], ListTable | list[Problem]] = {}
        self._listed: dict[Listed, Listed] = {}
        self._folders: dict[PurePath, frozenset[str]] = {}
        self._lines = 0
        self._size = 0

    def text(self, policy_file: str, path: str) -> str:
        """Return the text of a list. DocumentError if it cannot be read, or is past the limit."""
        # The directory of a policy limits the lists that it can name.
        key = PurePath(policy_file).parent, path
        if key not in self._texts:
            text = self._read(policy_file, path)
            if text not in self._distinct:
                self._count(path, text)
            self._texts[key] = self._distinct.setdefault(text, text)
        return self._texts[key]

    def beside(self, policy_file: str) -> frozenset[str]:
        """Return the names of the files in the folder of a policy, or none if that cannot be listed."""
        folder = PurePath(policy_file).parent
        if folder not in self._folders:
            try:
                with os.scandir(folder) as entries:
                    self._folders[folder] = frozenset(entry.name for entry in entries if entry.is_file())
            except OSError:
                self._folders[folder] = frozenset()
        return self._folders[folder]

    def _count(self, path: str, text: str) -> None:
        lines = self._lines + text.count("\n") + (not text.endswith("\n"))
        size = self._size + len(text)
        if lines > MAX_LINES or size > MAX_SIZE:
            message = (
                f"too large: all lists together can have {MAX_LINES:,} lines and {MAX_SIZE >> 20} MiB. "
                "Use a shorter list"
            )
            raise DocumentError.of(path, message)
        self._lines, self._size = lines, size

    def listed(self, path: str, text: str, entry: Resolve | Deny) -> Listed:
        """Return a list as an entry reads it. DocumentError if it has invalid lines."""
        denies = isinstance(entry, Deny)
        if (path, denies) not in self._tables:
            try:
                self._tables[path, denies] = read_table(path, text, denies=denies)
            except DocumentError as error:
                # The error itself would keep all callers' variables, in a cycle with this object.
                self._tables[path, denies] = error.problems
        table = self._tables[path, denies]
        if isinstance(table, list):
            raise DocumentError(table)
        subdomains = entry.subdomains if "subdomains" in entry.model_fields_set else None
        stars_are_domains = denies and entry.subdomains
        listed = Listed(table, path, subdomains, stars_are_domains, excepted=tuple(entry.exceptions or ()))
        return self._listed.setdefault(listed, listed)


class _UnfitLines(NamedTuple):
    """Lines that are valid, but that an entry may not have. They share their reason."""

    first: ListLine
    reason: str
    total: int = 1


class Lists:
    """Expands lists within a budget. Without `files`, as for a label or a cluster, it refuses them."""

    may_allow_addresses = False  # and names in every domain, as only the user's own lists may

    def __init__(
        self, files: ListFiles | None = None, budget: Budget | None = None, *, lenient: bool = False
    ) -> None:
        self.lenient = lenient  # The lists and their policy are a daemon's copy of what was in force.
        self.texts: dict[str, str] = {}  # of the lists that were read, by path
        self.entries = 0  # that they have spent of the budget
        self.notes: list[Problem] = []
        self._files = files
        self._budget = budget or Budget()

    def expand(
        self,
        entries: Iterable[E],
        rules: Iterable[Rule],
        named: dict[Rule, Listed],
        *,
        checks_names: bool = False,
    ) -> Iterator[tuple[E, Rule]]:
        """Yield each entry with its rule, but in place of one that names a list, the entries of that list.

        The lists are added to `named`.
        """
        for entry, rule in zip(entries, rules, strict=True):
            if entry.file is None:
                yield entry, rule
                continue
            listed = self.open(entry.file, entry, rule)
            naming = replace(rule, text=entry.file)
            named[naming], found = self._entries_of(listed, entry, naming, checks_names=checks_names)
            yield from found

    def files_beside(self, policy_file: str) -> Container[str]:
        """Return the names of the files that a policy could name as lists, without those in subfolders."""
        return self._files.beside(policy_file) if self._files else ()

    def open(self, name: str, entry: Resolve | Deny, rule: Rule) -> Listed:
        """Return the list that an entry names. DocumentError if it is faulty."""
        path = path_of(rule.file, name)
        if self._files is None:
            refusal = Problem(rule.file, rule.line, rule.column, rule.path, NO_LIST_HERE, LIST_ERROR)
            raise DocumentError([refusal])
        try:
            text = self._files.text(rule.file, path)
        except DocumentError as error:
            problem = error.problems[0]
            message = f"{problem.message} ({rule.place} names this list)"
            raise DocumentError([replace(problem, message=message, code=LIST_ERROR)]) from None
        listed = self._files.listed(path, text, entry)
        # Each name would get into the sets of this entry, whichever set its line names.
        if isinstance(entry, Allow) and not self.lenient and (mixed := listed.mixed_sets()):
            raise DocumentError([Problem(rule.file, rule.line, rule.column, rule.path, mixed, LIST_ERROR)])
        self.texts[path] = listed.table.text  # The table may be older, and one copy of the text is enough.
        return listed

    def _entries_of(
        self, listed: Listed, entry: E, rule: Rule, *, checks_names: bool = False
    ) -> tuple[Listed, list[tuple[E, Rule]]]:
        """Return a list without the lines that an entry has to skip, and the entries that it stands for.

        There is one entry for all names with the same ports, and one for each address.
        """
        table, path = listed.table, listed.path
        addresses = table.addresses
        unfit: list[_UnfitLines] = []
        if isinstance(entry, Resolve) and not self.may_allow_addresses:
            addresses, unfit = [], _wide_lines(table)
        # Plain rows stay in the table. Only what needs objects of its own counts towards the limit.
        irregular_patterns = len(list(listed.numbers(table.irregular)))
        self._spend(path, len(addresses) + irregular_patterns + len(table.first_with_ports))

        by_ports: dict[str, E] = {}
        of_addresses: list[tuple[E, Rule]] = []
        # One line stands for all names with the same ports. Each address comes by itself, marked by None.
        lines: list[tuple[str | None, ListLine]] = list(_first_lines_by_ports(listed).items())
        lines += ((None, address) for address in addresses)
        for ports, line in lines:
            if len(unfit) >= table.tolerance + MAX_ERRORS:  # The list is refused, with enough examples.
                break
            try:
                of_line = _entry_of_line(entry, line.text, checks_names=checks_names)
            except ValueError as error:
                unfit.append(_UnfitLines(line, str(error), 1 if ports is None else _rows_with(table, ports)))
                continue
            if ports is None:
                of_addresses.append((of_line, rule_of_line(rule, of_line.text, path, line.number)))
            else:
                by_ports[ports] = of_line
        if note := skipped_lines(path, _all_skipped(listed, unfit)):
            self.notes.append(note)

        skipped_ports = {kind.ports for kind in table.kinds} - by_ports.keys()
        if skipped_ports:
            listed = replace(listed, skipped_ports=frozenset(skipped_ports))
        listed.prepare(for_dnssec=isinstance(entry, Resolve))
        of_names = [
            (of_line.model_copy(update={"pattern": ListPattern.of(listed, ports)}), rule)
            for ports, of_line in by_ports.items()
        ]
        return listed, of_names + of_addresses

    def _spend(self, path: str, entries: int) -> None:
        self.entries += entries
        try:
            self._budget.spend(entries, entries, path)
        except LimitError:
            raise list_error(path, 0, TOO_MANY_ENTRIES) from None


def _first_lines_by_ports(listed: Listed) -> dict[str, ListLine]:
    """Return the first name with each text of ports, since all such lines pass or fail the same checks."""
    table = listed.table
    in_use = {kind.ports for kind in table.kinds if not listed.skips(kind)}
    lines = {ports: line for ports, line in table.first_with_ports.items() if ports in in_use}
    for number, kind in enumerate(table.kinds):
        if not kind.ports and not listed.skips(kind):
            row = table.kind_numbers.index(number)
            return {"": ListLine(table.lines[row], kind.stars + table.names[row])} | lines
    return lines


def _rows_with(table: ListTable, ports: str) -> int:
    return sum(table.rows_by_kind[number] for number, kind in enumerate(table.kinds) if kind.ports == ports)


def _wide_lines(table: ListTable) -> list[_UnfitLines]:
    """Return the lines by which a stranger's list could allow nearly everything."""
    reason = "a list cannot allow an address: write {} into the policy itself"
    found = [_UnfitLines(line, reason.format(line.text)) for line in table.addresses]
    reason = "a list cannot allow names in every domain: write this into the policy itself"
    found += (_UnfitLines(line, reason) for line in table.catch_alls)
    return sorted(found)


def _all_skipped(listed: Listed, unfit: list[_UnfitLines]) -> SkippedLines:
    """Return the lines that the reader or the entry skips. DocumentError if too many are `unfit`."""
    table, total = listed.table, sum(lines.total for lines in unfit)
    if total > table.tolerance:
        first = unfit[:MAX_ERRORS]
        raise DocumentError(
            [Problem(listed.path, line.number, 1, "", reason, LIST_ERROR) for line, reason, _ in first]
        )
    skipped = replace(table.skipped)  # Other entries share the table, so this is a copy.
    if unfit:
        skipped.add(unfit[0].first, unfit[0].reason, total)
    if any(kind.may_be_cut and listed.skips(kind) for kind in table.kinds):
        skipped.add(ListLine(table.lines[-1], table.names[len(table) - 1]), MAY_BE_CUT)
    return skipped


def _entry_of_line(entry: E, text: str, *, checks_names: bool) -> E:
    """Return a copy of an entry with the address and the ports of a line. ValueError if they do not fit."""
    try:
        written = check(Document("", text), type(entry))
    except DocumentError as error:
        raise ValueError(error.problems[0].message) from None
    changes: dict[str, object] = {"file": None}
    if isinstance(written, Allow | Deny) and isinstance(entry, Allow | Deny):
        if isinstance(entry, Deny) and written.names is not None and entry.ports is not None:
            raise ValueError(denied_on_all_ports(written.text))
        changes["address"] = written.address
        if written.ports is not None:
            changes["ports"] = _narrowed(entry.ports, written.ports)
            if checks_names:
                _refuse_quic(written.ports)
    return entry.model_copy(update=changes)


def _narrowed(of_entry: _Ports | None, of_line: _Ports) -> _Ports:
    """Return the ports that both have. A line can add a check of the server name, but not remove one."""
    if of_entry is None:
        return of_line
    common: _Ports = []
    for stated, wanted in product(of_entry, of_line):
        checks = [ports.check for ports in (stated, wanted) if isinstance(ports, CheckedPorts)]
        for one, other in product(stated, wanted):
            shared = PortRange(one.protocol, max(one.first, other.first), min(one.last, other.last))
            if one.protocol == other.protocol and shared.first <= shared.last:
                common.append(CheckedPorts.of(shared.first, shared.last, checks[0]) if checks else (shared,))
    if not common:
        raise ValueError("the entry that names this list lacks this port: add it there, or remove it here")
    return common


def _refuse_quic(of_line: _Ports) -> None:
    """Raise ValueError for a web port without TCP, which the annotation would leave open and unchecked."""
    ports = port_set(tuple(chain.from_iterable(of_line)))
    if any((TCP, number) not in ports for _, number in WEB_PORTS & ports):
        raise ValueError(f"this port would bypass {CHECK_ANNOTATION}: write the entry into the policy itself")
