"""Reads the text of a list into its table. Policies and `exec --allow-file` share this reader."""

from __future__ import annotations

import re
from typing import Final
from weakref import WeakValueDictionary

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.rules import list_format
from dnsproxy.rules.documents import Allow
from dnsproxy.rules.entries import almost_address, split_entry
from dnsproxy.rules.list_format import LineForm, Scope
from dnsproxy.rules.list_table import ListLine, ListTable, RowKind
from dnsproxy.rules.pattern import Pattern, match_pattern
from dnsproxy.util.yamldoc import Document, check
from dnsproxy.util.yamlparse import MAX_ENTRIES

LIST_ERROR: Final = "list"  # the code of each error in a list
LINES_SKIPPED: Final = "lines-skipped"  # the code of the warning about a list's skipped lines

MAX_ERRORS: Final = 3  # that are reported for one list
TOO_MANY_ENTRIES: Final = (
    f"too large: all policies together can have {MAX_ENTRIES:,} entries, and the addresses of a list and its "
    "patterns with an inner star count for each entry that names it. Shorten the list"
)

_MOST_NAMES: Final = 4_000_000  # of one list, whose lines can each have many
_MANY_ERRORS: Final = 10  # So many invalid lines are not typing errors, however long the list is.
_MOST_SETS: Final = 20  # that are remembered of a file for dnsmasq
_QUOTED: Final = 60  # characters of a line in a message
_LONGEST_NAME: Final = 200  # A name of this length has room for any stars in front.
_PLAIN_NAME: Final = re.compile(r"(?:[-_a-z0-9]{1,63}+\.)*+[a-z][-_a-z0-9]{0,62}+").fullmatch
_PLAIN_KINDS: Final = {scope: RowKind("", scope, "") for scope in Scope} | {
    Scope.BELOW: RowKind("**.", Scope.EXACT, "")
}

_tables: WeakValueDictionary[tuple[str, bool], ListTable] = WeakValueDictionary()


def read_table(path: str, text: str, *, denies: bool) -> ListTable:
    """Return the table of a list, which is shared for as long as anybody uses it. DocumentError if bad."""
    table = _tables.get((text, denies))
    if table is None:
        table = _tables[text, denies] = _Reader(path, text, denies=denies).read()
    return table


def list_error(path: str, line: int, message: str) -> DocumentError:
    """Return the error for one line of a list, or for the whole file if `line` is 0."""
    return DocumentError([Problem(path, line, 1 if line else 0, "", message, LIST_ERROR)])


class _Reader:
    """Reads one list, for entries that deny or for entries that allow."""

    def __init__(self, path: str, text: str, *, denies: bool) -> None:
        self._path = path
        self._table = ListTable(text)
        self._side = "deny" if denies else "allow"
        self._forms: tuple[LineForm, ...] = list_format.FORMS
        self._errors: list[Problem] = []
        self._rare_subjects: set[tuple[str, str]] = set()  # each with its line, so that repeats are left out

    def read(self) -> ListTable:
        """Return the complete table."""
        table, count = self._table, 0
        for number, line in list_format.entry_lines(table.text):
            count += 1
            if _is_plain_name(line):
                table.add(line, _PLAIN_KINDS[Scope.BARE], number, line)
                continue
            try:
                self._read_line(number, line)
            except ValueError as error:
                self._note_error(number, line, str(error))
            if len(self._errors) == _MANY_ERRORS:
                raise self._other_format()

        if len(self._errors) > max(MAX_ERRORS, count // 3):
            raise self._other_format()
        if self._errors:
            raise DocumentError(self._errors[:MAX_ERRORS])
        if table.first_skipped and not (table.lines or table.addresses or table.catch_alls):
            reasons = "; ".join(table.reasons_to_skip)
            message = f"this file has another format, and none of its lines can be used here: {reasons}"
            raise list_error(self._path, table.first_skipped.number, message)
        table.finish(with_parents=self._side == "allow")
        return table

    def _read_line(self, number: int, line: str) -> None:
        """Add what a line says. ValueError if it is invalid."""
        for form in self._forms:
            if found := form.regex.fullmatch(line):
                self._read_form(form, found, number)
                return
        self._add_entry(line, Scope.BARE, number, line)

    def _read_form(self, form: LineForm, found: re.Match[str], number: int) -> None:
        table, line = self._table, found.string
        if form.scope is None or form.only_for not in (None, self._side):
            if form.reason:
                self._skip(number, line, form.reason)
            else:
                self._forms = list_format.FORMS_BELOW.get(form, self._forms)
            return

        if form is list_format.DNSMASQ_SETS and len(table.dnsmasq_sets) < _MOST_SETS:
            table.dnsmasq_sets[found["sets"]] = None
        is_complete = True
        for subject in list_format.subjects(form, found):
            if _is_plain_name(subject):
                table.add(subject, _PLAIN_KINDS[form.scope], number, line)
            elif form is list_format.DNSMASQ_SETS or _is_one_name(subject):
                self._add_entry(subject, form.scope, number, line)
            else:
                is_complete = False
        if not is_complete:
            self._skip(number, line, list_format.CANNOT_EXPRESS)
        if len(table.lines) > _MOST_NAMES:
            raise list_error(self._path, number, f"too large: a list can have {_MOST_NAMES:,} names")

    def _add_entry(self, text: str, scope: Scope, number: int, line: str) -> None:
        """Add one of our own short entries, such as `*.Example.com.:443`. ValueError if it is invalid."""
        table = self._table
        subject, ports, is_address = split_entry(text)
        if is_address:
            if self._is_new(text, number, line):
                table.addresses.append(ListLine(number, text))
            return

        pattern = match_pattern(subject)
        if ports and ports not in table.first_with_ports:
            _check_ports(text)
        if self._side == "allow" and _is_for_every_domain(pattern):
            if self._is_new(text, number, line):
                table.catch_alls.append(ListLine(number, text))
            return

        if ports:
            table.first_with_ports.setdefault(ports, ListLine(number, text))
        written = pattern.written.lower().removesuffix(".") or "."
        if scope is Scope.BELOW:
            written, scope = f"**.{written}", Scope.EXACT
            pattern = match_pattern(written)
        stars, name = _split_stars(written)
        if "*" not in name and name != "." and len(name) <= _LONGEST_NAME:
            table.add(name, RowKind(stars, scope, ports), number, line)
        elif self._is_new(text, number, line):
            if not _has_names_below(pattern):
                scope = Scope.EXACT
            table.add(written, RowKind("", scope, ports), number, line, is_regular=False)

    def _is_new(self, subject: str, number: int, line: str) -> bool:
        """Count a subject that takes as much memory as an entry of a policy. Return False for a repeat."""
        if (subject, line) in self._rare_subjects:
            return False
        self._rare_subjects.add((subject, line))
        if len(self._rare_subjects) > MAX_ENTRIES:
            raise list_error(self._path, number, TOO_MANY_ENTRIES)
        return True

    def _skip(self, number: int, line: str, reason: str) -> None:
        table = self._table
        table.skipped += 1
        table.first_skipped = table.first_skipped or ListLine(number, line[:_QUOTED])
        table.reasons_to_skip[reason] = None

    def _note_error(self, number: int, line: str, message: str) -> None:
        if other_format := list_format.other_format(line):
            raise list_error(self._path, number, other_format)
        self._errors.append(Problem(self._path, number, 1, "", message, LIST_ERROR))

    def _other_format(self) -> DocumentError:
        """Return one error for many invalid lines, since advice about a single line would mislead."""
        message = (
            "this file has another format: this line and many others cannot be read. Use a list with one "
            'name on each line, or one of the formats under "Lists in files" in docs/policy.md'
        )
        return list_error(self._path, self._errors[0].line, message)


def skipped_lines(path: str, table: ListTable) -> Problem | None:
    """Return the one warning about all lines of a list that were skipped."""
    first = table.first_skipped
    if first is None:
        return None
    what = "1 line is skipped," if table.skipped == 1 else f"{table.skipped:,} lines are skipped, first"
    message = f"{what} {first.text!r}: {'; '.join(table.reasons_to_skip)}"
    return Problem(path, first.number, 1, "", message, LINES_SKIPPED)


def _is_plain_name(text: str) -> bool:
    """Tell quickly whether a text is a name in its canonical form, as nearly all of a list's are."""
    if len(text) > _LONGEST_NAME or not _PLAIN_NAME(text):
        return False
    return not (text[-1] == "x" and almost_address(text))  # such as 192.168.x.x


def _is_one_name(text: str) -> bool:
    """Tell whether a subject in another program's line is a valid name. Stars mean something else there."""
    try:
        subject, _, is_address = split_entry(text)
        return not is_address and "*" not in subject and match_pattern(subject).text != "."
    except ValueError:
        return False


def _split_stars(pattern: str) -> tuple[str, str]:
    """Return the label of stars in front of a pattern, if it has one, and the rest."""
    for stars in "*.", "**.":
        if pattern.startswith(stars):
            return stars, pattern.removeprefix(stars)
    return "", pattern


def _check_ports(text: str) -> None:
    try:
        check(Document("", text), Allow)
    except DocumentError as error:
        raise ValueError(error.problems[0].message) from None


def _is_for_every_domain(pattern: Pattern) -> bool:
    return all("*" in label for label in pattern.text.split(".") if label)


def _has_names_below(pattern: Pattern) -> bool:
    if pattern.deep or pattern.everything:
        return False
    try:
        match_pattern(f"**.{pattern.written}")
    except ValueError:  # The name is too long to have others below it.
        return False
    return True
