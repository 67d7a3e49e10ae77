"""YAML or JSON text -> plain values and their places in the text.

The values are made from libyaml's events, because PyYAML's own loaders lack four things:

- every value keeps its place in the text;
- a key that stands twice is an error, not a silent loss;
- the size is counted while parsing, so neither a long list nor an alias bomb fills the memory;
- plain words have the meaning of YAML 1.2: `no` and `on`, `22:22` and `0443` are text.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import partial
from json import JSONDecodeError
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import yaml

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.util.lookalikes import lookalike_in
from dnsproxy.util.text import placeholder
from dnsproxy.util.yaml import jsonevents

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


MAX_DEPTH = 64  # levels; Kubernetes documents need about 15, and Python's recursion ends at 1,000
MAX_ENTRIES = 250_000  # of lists, apart from ports: each may become a rule, which takes 1.5 KB
MAX_VALUES = 1_500_000  # a Cilium rule with one name and its own port counts 14
MAX_PROBLEMS = 100  # reported for one text or document
_VALUE_LENGTH = 32  # a text counts once more for so many characters
_LINE = 1 << 32

_INTEGER = re.compile(r"[-+]?(?:0|[1-9][0-9]{0,17})").fullmatch
_FLOAT = re.compile(r"[-+]?(?:[0-9]{1,17}\.[0-9]{0,17}|\.[0-9]{1,17})(?:[eE][-+]?[0-9]{1,3})?").fullmatch
_WORDS = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}
_TAGS = (None, "!", "tag:yaml.org,2002:str")
_TAGGED = "YAML tags (!...) are not supported: remove the tag, or quote a value that starts with !"
_NO_COLON = "could not find expected ':'"
_NO_START_OF_VALUE = ("cannot start any token", "expected node content")
_LINE_OF_NAMES = re.compile(r"^- +\*|(?:[pP]attern|matchName|allow|resolve):").search
_UNQUOTED_PATTERN = re.compile(r"(?<=[\s\[,])\*(?![-\w]+(?:[\s,\]}]|$))[^\s,\]}]*")  # but no alias


class Branch(NamedTuple):
    """The place of a list and the node of each item, or of a mapping and (key, its place, node), flat."""

    place: int
    is_mapping: bool
    children: tuple[Any, ...]


Node: TypeAlias = int | Branch  # a scalar is only its place: line and column in one number


def position(node: Node) -> tuple[int, int]:
    """Return the line and the column of a node, from 1."""
    return divmod(node if isinstance(node, int) else node.place, _LINE)


def keys_of(mapping: Branch) -> dict[str, tuple[Node, Node]]:
    """Return the nodes of the key and of the value, for each key of a mapping."""
    flat = iter(mapping.children)
    return {key: (place, node) for key, place, node in zip(flat, flat, flat, strict=True)}


class LimitError(DocumentError):
    """The documents are too large, so reading has stopped."""


@dataclass(slots=True)
class Budget:
    """The size of all documents that are read together, with their aliases written out."""

    values: int = 0
    entries: int = 0

    def spend(self, values: int, entries: int, file: str, place: int = 0) -> None:
        """Count values and list entries; LimitError if there are too many now."""
        self.values += values
        self.entries += entries
        if self.values > MAX_VALUES or self.entries > MAX_ENTRIES:
            message = (
                f"too large: the limit for all documents together is {MAX_ENTRIES:,} list entries and "
                f"{MAX_VALUES:,} values, with aliases expanded. Remove what is not needed"
            )
            raise LimitError([Problem(file, *position(place), "", message)])


def read(text: str, file: str, budget: Budget) -> list[tuple[Any, Node]]:
    """Return the value and the node of each document that is not empty. DocumentError has the errors."""
    if not jsonevents.may_be_json(text):
        return _read_yaml(text, file, budget)
    spent = budget.values, budget.entries
    try:
        return _read_json(text, file, budget)
    except JSONDecodeError as error:
        reason = error.msg.lower().removesuffix(" at").removesuffix(" starting")
        message = placeholder(_line_at(text, error.pos)) or f"invalid JSON: {reason}"
        message += _lookalike_up_to(text, error.lineno)
        problem = Problem(file, error.lineno, error.colno, "", message)
    # YAML may begin with a brace too, and it forgives a final comma.
    budget.values, budget.entries = spent
    return _read_yaml(text, file, budget, problem if file.lower().endswith(".json") else None)


def _read_json(text: str, file: str, budget: Budget) -> list[tuple[Any, Node]]:
    problems: list[Problem] = []
    documents = list(
        _Parser(partial(next, jsonevents.events(text), None), file, budget, problems).documents()
    )
    if problems:
        raise DocumentError(problems)
    return documents


def _read_yaml(
    text: str, file: str, budget: Budget, json_error: Problem | None = None
) -> list[tuple[Any, Node]]:
    problems: list[Problem] = []
    documents = []
    try:
        documents = list(_Parser(yaml.CBaseLoader(text).get_event, file, budget, problems).documents())
    except yaml.MarkedYAMLError as error:
        problems.append(json_error or _syntax_error(file, text, error))
    except (yaml.reader.ReaderError, UnicodeEncodeError) as error:
        problems.append(_unreadable(file, text, error))
    if problems:
        raise DocumentError(problems)
    return documents


class _Anchor(NamedTuple):
    value: Any
    node: Node
    values: int
    entries: int
    height: int


class _Parser:
    """Reads one text. An alias shares the value of its anchor, and is counted like a copy."""

    def __init__(
        self, next_event: Callable[[], object], file: str, budget: Budget, problems: list[Problem]
    ) -> None:
        self._next: Any = next_event
        self._file = file
        self._budget = budget
        self._problems = problems
        self._anchors: dict[str, _Anchor | int] = {}  # only its place, until the value is complete
        self._keys: dict[str, str] = {}  # equal keys share one object
        self._deepest = 0  # level, within the innermost anchor

    def documents(self) -> Iterator[tuple[Any, Node]]:
        while (event := self._next()) is not None:
            if isinstance(event, yaml.NodeEvent):
                self._anchors.clear()
                value, node = self._value(event, 0, entry=True)
                if value is not None:
                    yield value, node

    def _value(self, event: Any, depth: int, key: str = "", *, entry: bool = False) -> tuple[Any, Node]:  # noqa: ANN401 - any event
        budget, place = self._budget, _place(event)
        budget.spend(1, entry, self._file, place)
        if event.anchor is None:
            return self._content(event, place, depth, key)
        if isinstance(event, yaml.AliasEvent):
            return self._alias(event, place, depth)
        self._anchors[event.anchor] = place
        budget.spend(2, 0, self._file, place)  # the anchor itself takes memory
        values, entries, deepest = budget.values, budget.entries, self._deepest
        self._deepest = depth
        value, node = self._content(event, place, depth, "")  # its aliases may stand under any key
        size = budget.values - values, budget.entries - entries, self._deepest - depth
        self._anchors[event.anchor] = _Anchor(value, node, *size)
        self._deepest = max(deepest, self._deepest)
        return value, node

    def _alias(self, event: Any, place: int, depth: int) -> tuple[Any, Node]:  # noqa: ANN401 - any event
        anchor = self._anchors.get(event.anchor)
        if anchor is None:
            raise yaml.MarkedYAMLError(problem="found undefined alias", problem_mark=event.start_mark)
        if isinstance(anchor, int):
            self._refuse(anchor, "an alias cannot refer to the value that contains it")
            return None, place
        self._budget.spend(anchor.values, anchor.entries, self._file, place)
        self._descend(depth + anchor.height, place)
        return anchor.value, anchor.node

    def _content(self, event: Any, place: int, depth: int, key: str) -> tuple[Any, Node]:  # noqa: ANN401 - any event
        if event.tag not in _TAGS:
            self._refuse(place, _TAGGED)
        if isinstance(event, yaml.ScalarEvent):
            self._count_text(event.value, place)
            return plain_value(event.value) if event.implicit[0] else event.value, place
        self._descend(depth + 1, place)
        if isinstance(event, yaml.MappingStartEvent):
            return self._mapping(place, depth + 1)
        values, nodes = [], []
        while not isinstance(item := self._next(), yaml.SequenceEndEvent):
            value, node = self._value(item, depth + 1, entry=key not in ("ports", "toPorts"))
            values.append(value)
            nodes.append(node)
        return values, Branch(place, False, tuple(nodes))

    def _mapping(self, place: int, depth: int) -> tuple[dict[str, Any], Node]:
        self._budget.spend(1, 0, self._file, place)  # twice the memory of other values
        values: dict[str, Any] = {}
        children: list[Any] = []
        merged: list[tuple[dict[str, Any], Branch]] | None = None
        while not isinstance(event := self._next(), yaml.MappingEndEvent):
            key_place = _place(event)
            key = self._key(event, key_place, depth)
            value, node = self._value(self._next(), depth, key)
            merges = key == "<<" and isinstance(event, yaml.ScalarEvent) and event.implicit[0]
            if key in values or (merges and merged is not None):
                self._refuse(key_place, f"duplicate key {key!r}")
            elif merges:
                merged = self._merged(value, node, key_place)
            else:
                values[key] = value
                children += key, key_place, node
        for source, branch in merged or ():  # the mapping's own keys win, then those of the earlier source
            for key, nodes in keys_of(branch).items():
                if key not in values:
                    values[key] = source[key]
                    children += key, *nodes
        return values, Branch(place, True, tuple(children))

    def _key(self, event: Any, place: int, depth: int) -> str:  # noqa: ANN401 - any event
        if isinstance(event, yaml.ScalarEvent) and event.anchor is None:
            self._count_text(event.value, place)
            if len(self._keys) > 1000:
                self._keys.clear()
            return self._keys.setdefault(event.value, event.value)
        key, node = self._value(event, depth)
        if isinstance(node, Branch):  # YAML takes `{{ name }}` for a mapping with a mapping as its key
            template = placeholder("{{") if node.is_mapping else None
            self._refuse(place, template or "a key must be a single value, not a list or mapping")
            return str(place)
        return str(key)

    def _merged(self, value: Any, node: Any, place: int) -> list[tuple[dict[str, Any], Branch]]:  # noqa: ANN401 - any plain value
        sources = list(zip(value, node.children, strict=True)) if isinstance(value, list) else [(value, node)]
        if all(isinstance(source, dict) for source, _ in sources):
            return sources
        self._refuse(place, "a merge key (<<) takes a mapping, or a list of mappings")
        return []

    def _count_text(self, text: str, place: int) -> None:
        if len(text) >= _VALUE_LENGTH:
            self._budget.spend(len(text) // _VALUE_LENGTH, 0, self._file, place)

    def _descend(self, depth: int, place: int) -> None:
        self._deepest = max(depth, self._deepest)
        if depth > MAX_DEPTH:
            self._refuse(place, f"nested deeper than {MAX_DEPTH} levels")
            raise DocumentError(self._problems)

    def _refuse(self, place: int, message: str) -> None:
        self._problems.append(Problem(self._file, *position(place), "", message))
        if len(self._problems) >= MAX_PROBLEMS:
            raise DocumentError(self._problems)


def _place(event: Any) -> int:  # noqa: ANN401 - any event
    mark = event.start_mark
    place: int = (mark.line + 1) * _LINE + mark.column + 1
    return place


def plain_value(text: str) -> Any:  # noqa: ANN401 - any plain value
    """Return what a word means without quotes."""
    if text in _WORDS:
        return _WORDS[text]
    if _INTEGER(text):
        return int(text)
    return float(text) if _FLOAT(text) else text


def _syntax_error(file: str, text: str, error: yaml.MarkedYAMLError) -> Problem:
    mark = error.problem_mark or error.context_mark
    if error.problem == _NO_COLON:  # The parser notices this only when it has reached a later line.
        mark = error.context_mark
    line, column = (mark.line + 1, mark.column + 1) if mark else (0, 0)
    written = _line_at(text, mark.index) if mark else ""
    begun = _line_at(text, error.context_mark.index) if error.context_mark else ""
    context = f" ({error.context})" if error.context else ""
    hint = _hint(error, written, text[mark.index : mark.index + 1] if mark else "")
    message = placeholder(written + begun) or f"invalid YAML: {error.problem}{context}{hint}"
    if text.lstrip().startswith(("//", "/*")):
        message += "; the file begins with a // or /* comment, which JSON and YAML do not support: remove it"
    return Problem(file, line, column, "", message + _lookalike_up_to(text, line))


def _lookalike_up_to(text: str, last_line: int) -> str:
    """Return advice on the nearest character that is not what it seems, or "". Comments may have any."""
    lines = text.removeprefix("\ufeff").split("\n", last_line)[:last_line]
    for number in range(len(lines), 0, -1):  # The parser often stumbles only some lines later.
        if lookalike := lookalike_in(f" {lines[number - 1]}".partition(" #")[0]):
            return f"; line {number} has {lookalike}"
    return ""


def _line_at(text: str, index: int) -> str:
    """Return the line around a character, without its comment."""
    return text[text.rfind("\n", 0, index) + 1 :].partition("\n")[0].partition(" #")[0].strip()


def _hint(error: yaml.MarkedYAMLError, line: str, character: str) -> str:
    """Return advice for a syntax error at a character of a line, or ""."""
    if line.startswith("```"):
        return ": remove the lines of the Markdown fence (```)"
    if character == "\t":
        return ": indent with spaces, not tabs"
    if character and (error.problem or "").endswith(_NO_START_OF_VALUE) and character in "@`%:":
        return f": write a value that begins with {character!r} in quotes"
    if line.startswith("- ") and (error.context or "").startswith("while parsing a block"):
        return ": indent this entry like the others in its list"
    if error.problem == _NO_COLON:
        if line.startswith("-"):
            return ": put a space after the dash"
        return ": write `key: value` or `- entry`, each with the space"
    if "alias" not in (error.context or ""):
        return ""
    hint = ": YAML reads a leading * as an alias; write the value in quotes"
    if len(line) > 500 or not _LINE_OF_NAMES(line):  # any other line may hold a password
        return hint
    return hint + ": " + _UNQUOTED_PATTERN.sub(r'"\g<0>"', line)


def _unreadable(file: str, text: str, error: yaml.reader.ReaderError | UnicodeEncodeError) -> Problem:
    at = error.start if isinstance(error, UnicodeEncodeError) else error.position
    before = text[:at]
    line, column = before.count("\n") + 1, at - before.rfind("\n")
    foreign = "\udc80" <= text[at : at + 1] <= "\udcff"  # an octet that was no UTF-8
    message = (
        "invalid UTF-8; save the file as UTF-8" if foreign else "invalid YAML: remove the control character"
    )
    return Problem(file, line, column, "", message)
