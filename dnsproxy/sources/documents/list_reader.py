"""Reads the text of a list into its table. Policies and `exec --allow-file` share this reader."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.rules import list_format
from dnsproxy.rules.entries import almost_address, split_entry
from dnsproxy.rules.list_format import LineForm, Scope
from dnsproxy.rules.list_table import ListLine, ListTable, RowKind, SkippedLines
from dnsproxy.rules.pattern import Pattern, match_pattern
from dnsproxy.sources.documents.documents import Allow
from dnsproxy.util.lookalikes import lookalike_in
from dnsproxy.util.text import placeholder
from dnsproxy.util.yaml.yamldoc import Document, check
from dnsproxy.util.yaml.yamlparse import MAX_ENTRIES

if TYPE_CHECKING:
    from collections.abc import Callable

LIST_ERROR: Final = "list"  # the code of each error in a list
LINES_SKIPPED: Final = "lines-skipped"  # the code of the warning about a list's skipped lines

MAX_ERRORS: Final = 3  # that are reported for one list
TOO_MANY_ENTRIES: Final = (
    f"too large: all policies together can have {MAX_ENTRIES:,} entries, and the addresses of a list and its "
    "patterns with an inner star count for each entry that names it. Shorten the list"
)
MAY_BE_CUT: Final = (
    "the last line has no line end and would allow a whole public suffix, so the download may have been cut "
    "off. If the line is complete, add a line end"
)

_MOST_NAMES: Final = 4_000_000  # of one list, whose lines can each have many
_MANY_ERRORS: Final = 10  # If a list is refused with so many invalid lines, they get one message.
_LINES_FOR_ONE_ERROR: Final = 100  # One invalid line in so many is skipped.
_MOST_SETS: Final = 20  # that are remembered of a file for dnsmasq
_QUOTED: Final = 60  # characters of a line in a message
_LONGEST_REASON: Final = 300  # characters; an error can quote its whole line
_LONGEST_NAME: Final = 200  # A name of this length has room for any stars in front.
_PLAIN_NAME: Final = re.compile(r"(?:[-_a-z0-9]{1,63}+\.)*+[a-z][-_a-z0-9]{0,62}+").fullmatch
_PLAIN_KINDS: Final = {scope: RowKind("", scope, "") for scope in Scope} | {
    Scope.BELOW: RowKind("**.", Scope.EXACT, "")
}

_tables: WeakValueDictionary[tuple[str, bool], ListTable] = WeakValueDictionary()


def read_table(path: str, text: str, *, denies: bool) -> ListTable:
    """Return the table of a list, which is shared for as long as anybody uses it. DocumentError if bad.

    A few invalid lines are skipped, and so is a last line that may have been cut off.
    """
    key = text, denies
    table = _tables.get(key)
    if table is None:
        table = _tables[key] = _Reader(path, text, denies=denies).read()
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
        last_line = text.count("\n") + 1  # It is empty if the text ends with a line end.
        # A last line without a line end may have been cut off, and could then allow more than was meant.
        self._unfinished_line = 0 if denies else last_line
        # The real limit leaves out the comments, and is known only at the end.
        self._most_errors = last_line // _LINES_FOR_ONE_ERROR
        self._errors: list[Problem] = []
        self._first_invalid: ListLine | None = None
        self._sign_of_other_format: Problem | None = None
        self._rare_subjects: set[tuple[str, str]] = set()  # each with its line, so that repeats are left out

    def read(self) -> ListTable:
        """Return the complete table."""
        table, count = self._table, 0
        for number, line in list_format.entry_lines(table.text):
            count += 1
            if _is_plain_name(line) and number != self._unfinished_line:
                table.add(line, _PLAIN_KINDS[Scope.BARE], number, line)
                continue
            try:
                self._read_line(number, line)
            except ValueError as error:
                self._note_error(ListLine(number, line), str(error), count)

        table.tolerance = count // _LINES_FOR_ONE_ERROR
        if len(self._errors) > table.tolerance:
            raise self._refusal(count)
        if self._first_invalid:
            table.tolerance -= len(self._errors)
            table.skipped.add(self._first_invalid, self._errors[0].message, len(self._errors))
        if not (table.lines or table.addresses or table.catch_alls):
            self._refuse_useless_lines()
        table.finish(with_parents=self._side == "allow")
        if table.exceptions:
            table.exceptions.finish(with_parents=True)
        return table

    def _refuse_useless_lines(self) -> None:
        """Raise DocumentError if a list has no names because it was written for another purpose."""
        skipped, exceptions = self._table.skipped, self._table.exceptions
        if exceptions:
            message = "this list has only exceptions, which deny nothing: name it under `allow` instead"
            raise list_error(self._path, exceptions.lines[0], message)
        if skipped.first and skipped.reasons != (MAY_BE_CUT,):
            reasons = "; ".join(skipped.reasons)
            message = f"this file has another format, and none of its lines can be used here: {reasons}"
            raise list_error(self._path, skipped.first.number, message)

    def _read_line(self, number: int, line: str) -> None:
        """Add what a line says. ValueError if it is invalid."""
        for form in self._forms:
            if found := form.regex.fullmatch(line):
                if form.scope is not None and form.only_for in (None, self._side):
                    self._read_form(form, found, number, form.scope)
                elif form is list_format.DNSMASQ_BLOCKS_IPV6 and self._denies_already(found["names"]):
                    pass  # Block lists often have a line for each address family.
                elif form.reason:
                    self._skip(number, line, form.reason)
                else:  # The line is a header.
                    self._forms = list_format.FORMS_BELOW.get(form, self._forms)
                return
        form = list_format.NAME_WITH_COMMENT
        if "#" in line and (found := form.regex.fullmatch(line)):
            self._read_form(form, found, number, Scope.BARE)
        else:
            self._add_entry(line, _PLAIN_KINDS[Scope.BARE], number, line, self._table)

    def _read_form(self, form: LineForm, found: re.Match[str], number: int, scope: Scope) -> None:
        line, table, kind = found.string, self._table, _PLAIN_KINDS[scope]
        # An allow list for AdGuard consists of exceptions, so there they are ordinary lines.
        is_exception = form.is_exception and self._side == "deny"
        if is_exception:
            if table.exceptions is None:
                table.exceptions = ListTable("", expected=table.text.count("@@"))
            table = table.exceptions
        if found.lastgroup == "important" and self._side == "deny":
            kind = kind._replace(is_important=True)
        if form is list_format.DNSMASQ_SETS and len(table.dnsmasq_sets) < _MOST_SETS:
            table.dnsmasq_sets[found["sets"]] = None
        is_complete = True
        for subject in list_format.subjects(form, found):
            if _is_plain_name(subject) and number != self._unfinished_line:
                table.add(subject, kind, number, line)
            elif form is list_format.DNSMASQ_SETS or _is_one_name(subject):
                self._add_entry(kind.stars + subject, kind, number, line, table)
            else:
                is_complete = False
        if not is_complete:
            self._skip(number, line, list_format.CANNOT_EXPRESS)
        if len(table.lines) > _MOST_NAMES:
            raise list_error(self._path, number, f"too large: a list can have {_MOST_NAMES:,} names")

    def _add_entry(self, text: str, kind: RowKind, number: int, line: str, table: ListTable) -> None:
        """Add one of our own short entries, such as `*.Example.com.:443`. ValueError if it is invalid."""
        if len(text.split()) > 1 and not placeholder(text) and not almost_address(text):
            raise ValueError(f"{text[:_QUOTED]!r} has more than one word: write one name on each line")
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

        written = pattern.written.lower().removesuffix(".") or "."
        may_be_cut = number == self._unfinished_line and self._is_public_suffix(written.lstrip("*."))
        # A bare name covers the suffix only for an entry with `subdomains`, so its row just gets a mark.
        if may_be_cut and ("*" in written or kind.scope is Scope.DOMAIN):
            self._skip(number, line, MAY_BE_CUT)
            return

        if ports:
            table.first_with_ports.setdefault(ports, ListLine(number, text))
        stars, name = _split_stars(written)
        kind = RowKind(stars, kind.scope, ports, is_important=kind.is_important, may_be_cut=may_be_cut)
        # The hash table finds plain names, with or without stars in front. Other patterns need a matcher.
        if "*" not in name and name != "." and len(name) <= _LONGEST_NAME:
            table.add(name, kind, number, line)
        elif self._is_new(text, number, line):
            scope = kind.scope if _has_names_below(pattern) else Scope.EXACT
            table.add(written, kind._replace(stars="", scope=scope), number, line, is_regular=False)

    @cached_property
    def _is_public_suffix(self) -> Callable[[str], bool]:
        """Tells whether anybody can get a name directly below a name, as below `com` or `co.uk`."""
        from publicsuffixlist import PublicSuffixList  # noqa: PLC0415 - few lists need it

        return PublicSuffixList().is_public  # type: ignore[no-any-return]

    def _is_new(self, subject: str, number: int, line: str) -> bool:
        """Count a subject that takes as much memory as an entry of a policy. Return False for a repeat."""
        if (subject, line) in self._rare_subjects:
            return False
        self._rare_subjects.add((subject, line))
        if len(self._rare_subjects) > MAX_ENTRIES:
            raise list_error(self._path, number, TOO_MANY_ENTRIES)
        return True

    def _denies_already(self, name: str) -> bool:
        return self._side == "deny" and bool(self._table.names.find(name.lstrip(".").lower()))

    def _skip(self, number: int, line: str, reason: str) -> None:
        self._table.skipped.add(ListLine(number, line), reason)

    def _note_error(self, line: ListLine, message: str, count: int) -> None:
        """Note that the last of `count` lines is invalid. DocumentError if it is no use to read on."""
        lookalike = lookalike_in(line.text)
        if lookalike and lookalike not in message:  # The message about a port has it already.
            message += f"; this has {lookalike}"
        error = Problem(self._path, line.number, 1, "", message, LIST_ERROR)
        self._errors.append(error)
        self._first_invalid = self._first_invalid or line
        if self._sign_of_other_format is None and (other_format := list_format.other_format(line.text)):
            self._sign_of_other_format = replace(error, message=other_format)

        # Stop early only if the list is sure to be refused, and we have seen enough to say why.
        is_error_page = count == 1 and list_format.begins_error_page(line.text)
        knows_cause = self._sign_of_other_format or len(self._errors) >= _MANY_ERRORS
        if is_error_page or (knows_cause and len(self._errors) > self._most_errors):
            raise self._refusal(count)

    def _refusal(self, count: int) -> DocumentError:
        """Return the error for a list with too many invalid lines among the `count` that were read."""
        errors = self._errors
        if self._sign_of_other_format:
            return DocumentError([self._sign_of_other_format])
        if len(errors) < _MANY_ERRORS and len(errors) <= max(MAX_ERRORS, count // 3):
            return DocumentError(errors[:MAX_ERRORS])
        # With so many invalid lines, advice about a single one would mislead.
        message = (
            "this file has another format: this line and many others cannot be read. Use a list with one "
            'name on each line, or one of the formats under "Lists in files" in docs/policy.md'
        )
        return list_error(self._path, self._errors[0].line, message)


def skipped_lines(path: str, skipped: SkippedLines) -> Problem | None:
    """Return the one warning about all lines of a list that were skipped."""
    first = skipped.first
    if first is None:
        return None
    what = "1 line is skipped," if skipped.count == 1 else f"{skipped.count:,} lines are skipped, first"
    reasons = "; ".join(reason[:_LONGEST_REASON] for reason in skipped.reasons)
    message = f"{what} {first.text[:_QUOTED]!r}: {reasons}"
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
