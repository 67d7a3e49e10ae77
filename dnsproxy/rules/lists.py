"""Turns an entry with the key `file` into the entries that the lines of its list stand for.

A list may come from a stranger. So a line gives only a subject, and may narrow the ports. All else comes from
the entry, which the operator wrote.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import chain, product
from pathlib import PurePath
from typing import TYPE_CHECKING, Final, Generic, TypeAlias, TypeVar

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.rules import list_format
from dnsproxy.rules.documents import NO_LIST_HERE, Allow, Deny, Resolve, denied_on_all_ports
from dnsproxy.rules.entries import split_entry
from dnsproxy.rules.fields import CHECK_ANNOTATION, WEB_PORTS, CheckedPorts, PortRange
from dnsproxy.rules.grants import TCP
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.rules.peers import Rule
from dnsproxy.rules.ports import port_set
from dnsproxy.util.yamldoc import Document, check
from dnsproxy.util.yamlparse import MAX_ENTRIES, Budget, LimitError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from dnsproxy.rules.pattern import Pattern

# Takes the paths of a policy file and of a list, and returns the list's text or raises DocumentError.
ListReader: TypeAlias = "Callable[[str, str], str]"
_Ports: TypeAlias = list[tuple[PortRange, ...]]
E = TypeVar("E", Resolve, Deny)

LIST_ERROR: Final = "list"  # the code of each Problem from here
_MAX_ERRORS: Final = 10  # of one list
_TOO_LARGE: Final = (
    f"too large: all policies and lists together can have {MAX_ENTRIES:,} entries. A line counts for each "
    "entry that names its list, and twice with its subdomains. Shorten the list, or name it in one policy"
)


def path_of(policy_file: str, name: str) -> str:
    """Return the path of the list that an entry names."""
    return str(PurePath(policy_file).parent / name)


class Lists:
    """Expands lists within a budget. Without a reader, as for a label or a cluster, it refuses them."""

    def __init__(self, read: ListReader | None = None, budget: Budget | None = None) -> None:
        self.texts: dict[str, str] = {}  # of the lists that were read, by path
        self.entries = 0  # that they have given
        self._read = read
        self._budget = budget or Budget()

    def expand(
        self, entries: Iterable[E], rules: Iterable[Rule], *, checks_names: bool = False
    ) -> Iterator[tuple[E, Rule]]:
        """Yield each entry with its rule, but in place of one that names a list, the entries of that list."""
        for entry, rule in zip(entries, rules, strict=True):
            if entry.file is None:
                yield entry, rule
            else:
                yield from self._of_list(
                    path_of(rule.file, entry.file), _LineReader(entry, checks_names), rule
                )

    def _of_list(self, path: str, reader: _LineReader[E], rule: Rule) -> Iterator[tuple[E, Rule]]:
        seen: set[str] = set()
        problems: list[Problem] = []
        for number, line in list_format.entry_lines(self._text(path, rule)):
            if line in seen:
                continue
            seen.add(line)
            try:
                for listed in reader.entries(line):
                    self._count(path, number)
                    yield listed, _rule_of_line(rule, listed.text, path, number)
            except ValueError as error:
                other_format = list_format.other_format(line)
                problems.append(Problem(path, number, 1, "", other_format or str(error), LIST_ERROR))
                if other_format or len(problems) == _MAX_ERRORS:
                    break
        if problems:
            raise DocumentError(problems)

    def _count(self, path: str, number: int) -> None:
        self.entries += 1
        try:
            self._budget.spend(1, 1, path)
        except LimitError:
            raise DocumentError([Problem(path, number, 1, "", _TOO_LARGE, LIST_ERROR)]) from None

    def _text(self, path: str, rule: Rule) -> str:
        if self._read is None:
            refusal = Problem(rule.file, rule.line, rule.column, rule.path, NO_LIST_HERE, LIST_ERROR)
            raise DocumentError([refusal])
        if path not in self.texts:
            try:
                self.texts[path] = self._read(rule.file, path)
            except DocumentError as error:
                problem = error.problems[0]
                message = f"{problem.message} ({rule.place} names this list)"
                raise DocumentError([replace(problem, message=message, code=LIST_ERROR)]) from None
        return self.texts[path]


def _rule_of_line(rule: Rule, text: str, path: str, number: int) -> Rule:
    text = text.lower().removesuffix(".") or "."
    return Rule(rule.policy, rule.path, text, path, number, rule.cnames, 1, rule.no_cnames, is_listed=True)


class _LineReader(Generic[E]):
    """Reads the lines of a list for the entry that names it. ValueError if a line is invalid."""

    def __init__(self, entry: E, checks_names: bool) -> None:
        self._entry: E = entry
        self._checks_names = checks_names
        self._denies = isinstance(entry, Deny)
        self._by_ports: dict[str, E] = {}  # Checking is slow, and most lines differ only in their names.

    def entries(self, line: str) -> Iterator[E]:
        """Yield a copy of the entry for each subject of a line."""
        domains = list_format.dnsmasq_domains(line)
        for text in domains or [line]:
            subject, ports, is_address = split_entry(text)
            if is_address:
                if not self._denies:
                    raise ValueError(f"a list cannot allow an address: write {text} into the policy itself")
                yield self._checked(text)
                continue

            names = match_pattern(subject)
            if not self._denies and all("*" in label for label in names.text.split(".") if label):
                raise ValueError(
                    "a list cannot allow names in every domain: write this into the policy itself"
                )
            if ports not in self._by_ports:
                self._by_ports[ports] = self._checked(text)
            yield self._by_ports[ports].model_copy(update={"pattern": names})
            if (domains or self._entry.subdomains) and (below := _names_below(names)):
                yield self._by_ports[ports].model_copy(update={"pattern": below})

    def _checked(self, text: str) -> E:
        """Return the entry with the address and the ports of a line."""
        entry = self._entry
        try:
            written = check(Document("", text), type(entry))
        except DocumentError as error:
            raise ValueError(error.problems[0].message) from None
        changes: dict[str, object] = {"file": None}
        if isinstance(written, Allow | Deny) and isinstance(entry, Allow | Deny):
            if self._denies and written.names is not None and entry.ports is not None:
                raise ValueError(denied_on_all_ports(written.text))
            changes["address"] = written.address
            if written.ports is not None:
                changes["ports"] = _narrowed(entry.ports, written.ports)
                if self._checks_names:
                    _refuse_quic(written.ports)
        return entry.model_copy(update=changes)


def _names_below(names: Pattern) -> Pattern | None:
    if not (names.deep or names.everything):
        with suppress(ValueError):  # The name is too long to have others below it.
            return match_pattern(f"**.{names.written}")
    return None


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
