r"""JSON text as the events of a YAML parser, so that both get the same places, limits and checks.

libyaml refuses some valid JSON: a character that is escaped as a pair (`\ud83d\ude00`), a line break before a
colon, a long key, or a tab in front. Python's own decoder takes these, but tells no places.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import yaml

if TYPE_CHECKING:
    from collections.abc import Iterator


_TOKEN = re.compile(r"[^ \t\r\n]|\Z").search
_WORD = re.compile(r"true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?").match
_SURROGATE = re.compile("[\ud800-\udfff]")
_decode = json.JSONDecoder().raw_decode


def may_be_json(text: str) -> bool:
    """Tell whether a text begins as a JSON document does, and was decoded without errors."""
    return re.match(r"\s*[{\[]", text) is not None and _SURROGATE.search(text) is None


def events(text: str) -> Iterator[yaml.Event]:
    """Yield the events of one value, or of several in a row as `jq` prints them. Raises JSONDecodeError."""
    scanner = _Scanner(text)
    while scanner.peek():
        yield from scanner.value()


class _Scanner:
    def __init__(self, text: str) -> None:
        self._text = text
        self._index = self._line = self._line_start = 0

    def peek(self) -> str:
        """Skip white space, and return the next character; "" at the end."""
        token = _TOKEN(self._text, self._index)
        start, self._index = self._index, token.start() if token else len(self._text)
        if breaks := self._text.count("\n", start, self._index):
            self._line += breaks
            self._line_start = self._text.rindex("\n", start, self._index) + 1
        return self._text[self._index : self._index + 1]

    def value(self) -> Iterator[yaml.Event]:
        first = self.peek()
        mark: Any = yaml.Mark("", self._index, self._line, self._index - self._line_start, None, 0)
        if first == "{":
            yield yaml.MappingStartEvent(None, None, True, mark)
            for _ in self._members("}"):
                if self.peek() != '"':
                    raise self._expected("a key in double quotes")
                yield from self.value()
                self._take(":", "':'")
                yield from self.value()
            yield yaml.MappingEndEvent()
        elif first == "[":
            yield yaml.SequenceStartEvent(None, None, True, mark)
            for _ in self._members("]"):
                yield from self.value()
            yield yaml.SequenceEndEvent()
        elif first == '"':
            text, self._index = _decode(self._text, self._index)
            # Half of a pair is no character, and could not be printed.
            yield yaml.ScalarEvent(None, None, (False, True), _SURROGATE.sub("\ufffd", text), mark)
        elif word := _WORD(self._text, self._index):
            self._index = word.end()
            yield yaml.ScalarEvent(None, None, (True, False), word[0], mark)
        else:
            raise self._expected("a value")

    def _members(self, closing: str) -> Iterator[None]:
        """Step over the brackets and commas of an object or array, and pause before each member."""
        self._index += 1
        if self.peek() != closing:
            yield
        while self.peek() != closing:
            self._take(",", f"',' or '{closing}'")
            yield
        self._index += 1

    def _take(self, character: str, expectation: str) -> None:
        if self.peek() != character:
            raise self._expected(expectation)
        self._index += 1

    def _expected(self, what: str) -> json.JSONDecodeError:
        return json.JSONDecodeError(f"expected {what}", self._text, self._index)
