"""Edits a YAML text in place, so that its comments, order and quoting stay exactly as they are.

A YAML writer would format the whole file anew. These functions take the positions of values from the parser
and change only the characters there. Anchors can defeat that, so each result is read back and compared.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from copy import deepcopy
from itertools import takewhile
from typing import TYPE_CHECKING, Any, TypeAlias

import yaml

from dnsproxy.errors import DnsproxyError, DocumentError
from dnsproxy.util.yaml import jsonevents, yamldoc

if TYPE_CHECKING:
    from collections.abc import Sequence

KeyPath: TypeAlias = tuple[str, ...]

_COMMENT_COLUMN = 60  # Longer items do not move the comments of the others.
_NEXT_COMMA = re.compile(r"(?:\s|#.*\n)*,")  # A comma in a comment does not count.


class EditError(DnsproxyError):
    """The text has a form in which the value cannot be changed alone."""


def values(text: str) -> dict[str, Any]:
    """Return the mapping that a text holds."""
    documents = yamldoc.parse(text, "")
    return documents[0].value if documents else {}


def lookup(mapping: object, path: KeyPath) -> Any:  # noqa: ANN401 - any value of YAML
    """Return the value at a path, or None."""
    for key in path:
        mapping = mapping.get(key) if isinstance(mapping, dict) else None
    return mapping


def put(text: str, path: KeyPath, value: object, source: str) -> str:
    """Return the text with a value at a path. A list that is there already must be the start of the new one.

    A key that is missing is written as the text `source` has it, with its comment.
    """
    expected = deepcopy(values(text))
    section = expected
    for key in path[:-1]:
        section[key] = section.get(key) or {}
        section = section[key]
    section[path[-1]] = value
    try:
        edited = _edited(text, path, expected, source)
        if values(edited) == expected:
            return edited
    except (yaml.YAMLError, DocumentError):
        pass
    raise EditError(f"cannot edit {'.'.join(path)} automatically: set it to {json.dumps(value)} yourself")


def remove(text: str, path: KeyPath) -> str:
    """Return the text without a key that it has. A section that would be left empty goes too."""
    expected = _unshared(values(text))
    section = lookup(expected, path[:-1])
    del section[path[-1]]
    if not section and len(path) > 1:
        return remove(text, path[:-1])
    with suppress(yaml.YAMLError, DocumentError, IndexError):
        key, node = _entries(yaml.compose(text, yaml.SafeLoader), path)[-1]
        start = text.rfind("\n", 0, key.start_mark.index) + 1
        edited = text[:start] + text[_end_of_line(text, _end(node)) :]
        if values(edited) == expected:
            return edited
    raise EditError(f"cannot remove {'.'.join(path)} from the settings automatically: delete it yourself")


def append(text: str, document: int, path: yamldoc.Path, items: Sequence[tuple[str, str]]) -> str:
    """Return the text with more items in a list, which may be missing. Each item is YAML, with a comment.

    `document` counts the documents that are not empty. A list in brackets has no room for the comments.
    """
    with suppress(yaml.YAMLError, DocumentError, LookupError):
        expected, section, node = _section(text, document, path[:-1])
        key = str(path[-1])
        section[key] = [*(section.get(key) or ()), *(values(item) for item, _ in items)]
        if jsonevents.may_be_json(text):
            items = [(json.dumps(values(item)), comment) for item, comment in items]
        edited = _appended(text, node, key, items)
        if [each.value for each in yamldoc.parse(edited, "")] == expected:
            return edited
    raise EditError(f"cannot add to `{path[-1]}` without changing something else")


def remove_item(text: str, document: int, path: yamldoc.Path, index: int) -> str:
    """Return the text without an item of a list, and without its comment. The last item leaves `[]`."""
    with suppress(yaml.YAMLError, DocumentError, LookupError):
        expected, section, mapping = _section(text, document, path[:-1])
        del section[path[-1]][index]
        key, node = _entries(mapping, (str(path[-1]),))[0]
        item = node.value.pop(index)
        if isinstance(node, yaml.SequenceNode) and node.flow_style:
            start, end = node.start_mark.index, node.end_mark.index
            edited = text[:start] + _without_flow_item(text[start:end], index) + text[end:]
        else:
            start = text.rfind("\n", 0, item.start_mark.index) + 1
            edited = text[:start] + text[_end_of_line(text, _end(item)) :]
            if not node.value:
                edited = edited[: key.end_mark.index] + edited[key.end_mark.index :].replace(":", ": []", 1)
        if [each.value for each in yamldoc.parse(edited, "")] == expected:
            return edited
    raise EditError(f"cannot remove from `{path[-1]}` without changing something else: edit the file")


def replace_item(text: str, document: int, path: yamldoc.Path, index: int, item: tuple[str, str]) -> str:
    """Return the text with another item in the place of one. Its comment is added to that of the line."""
    new, comment = item
    with suppress(yaml.YAMLError, DocumentError, LookupError):
        expected, section, mapping = _section(text, document, path[:-1])
        section[path[-1]][index] = values(new)
        _, node = _entries(mapping, (str(path[-1]),))[0]
        old = node.value[index]
        if jsonevents.may_be_json(text):
            new = json.dumps(values(new))
        rest_of_line, *further = re.split(r"(?=[\r\n])", text[_end(old) :], maxsplit=1)
        if isinstance(node, yaml.SequenceNode) and not node.flow_style and comment not in rest_of_line:
            separator = "; " if "#" in rest_of_line else "  # "
            rest_of_line = rest_of_line.rstrip() + separator + comment
        edited = "".join((text[: old.start_mark.index], new, rest_of_line, *further))
        if [each.value for each in yamldoc.parse(edited, "")] == expected:
            return edited
    raise EditError(f"cannot change an item of `{path[-1]}` without changing something else: edit the file")


def _without_flow_item(text: str, index: int) -> str:
    """Return a list in brackets without one item and one comma."""
    # An alias would have the position of its anchor, so it is read as a word of the same length.
    (sequence,) = yaml.compose_all(text.replace("*", "x"), yaml.SafeLoader)
    items = sequence.value
    before, after = text[: items[index].start_mark.index], text[_end(items[index]) :]
    if comma := _NEXT_COMMA.match(after):
        after = after[: comma.end() - 1] + after[comma.end() :]
    elif index and (comma := _NEXT_COMMA.match(before, _end(items[index - 1]))):
        before = before[: comma.end() - 1] + before[comma.end() :]  # JSON allows no comma at the end.
    unindented, rest_of_line = before.rstrip(" "), re.match(r" *(?:#.*)?\r?\n", after)
    if rest_of_line and unindented.endswith("\n"):  # The line has no other item, so its comment goes too.
        return unindented + after[rest_of_line.end() :]
    if not rest_of_line and unindented.endswith(("\n", "[")):  # What follows moves up to its place.
        return before + after.lstrip(" ")
    return unindented + after


def set_word(text: str, document: int, path: KeyPath, word: str) -> str:
    """Return the text with a word as the value at a path. A missing key becomes the first of its mapping."""
    with suppress(yaml.YAMLError, DocumentError, LookupError):
        expected, section, mapping = _section(text, document, path[:-1])
        section[path[-1]] = word
        if entries := _entries(mapping, path[-1:]):
            _, node = entries[0]
            edited = text[: node.start_mark.index] + word + text[node.end_mark.index :]
        else:
            first = mapping.value[0][0].start_mark
            separator = ", " if mapping.flow_style else "\n" + " " * first.column
            edited = f"{text[: first.index]}{path[-1]}: {word}{separator}{text[first.index :]}"
        if [each.value for each in yamldoc.parse(edited, "")] == expected:
            return edited
    raise EditError(f"cannot set `{path[-1]}: {word}` without changing something else: edit the file")


def _section(text: str, document: int, path: yamldoc.Path) -> tuple[list[Any], Any, yaml.MappingNode]:
    """Return the values of all documents, and the value and the node of one mapping among them."""
    documents = [_unshared(each.value) for each in yamldoc.parse(text, "")]
    roots = [root for root in yaml.compose_all(text, yaml.SafeLoader) if not root.tag.endswith(":null")]
    section, node = documents[document], roots[document]
    for part in path:
        section = section[part]
        node = node.value[part] if isinstance(part, int) else _entries(node, (part,))[0][1]
    assert isinstance(node, yaml.MappingNode)
    return documents, section, node


def _unshared(value: Any) -> Any:  # noqa: ANN401 - any value of YAML
    """Return a copy in which an alias and its anchor are separate objects."""
    if isinstance(value, dict):
        return {key: _unshared(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_unshared(item) for item in value]
    return value


def _appended(text: str, mapping: yaml.Node, key: str, items: Sequence[tuple[str, str]]) -> str:
    assert isinstance(mapping, yaml.MappingNode)
    bare = [item for item, _ in items]
    in_brackets = f"[{', '.join(bare)}]"
    width = min(max(map(len, bare), default=0), _COMMENT_COLUMN)
    lines = [f"- {item:{width}}  # {comment}" for item, comment in items]
    entries = _entries(mapping, (key,))
    if not entries and mapping.flow_style:
        return _extend_flow(text, mapping, [f"{json.dumps(key)}: {in_brackets}"])
    if not entries:
        return _extend_block(text, mapping, [f"{key}:", *lines])
    key_node, node = entries[0]
    if isinstance(node, yaml.SequenceNode) and not node.flow_style:
        return _extend_block(text, node, lines)
    start, end = node.start_mark.index, node.end_mark.index
    if isinstance(node, yaml.SequenceNode) and text[start:end] != "[]":
        return _extend_flow(text, node, bare)
    # The value is null or `[]`, and is replaced.
    before = text[:start].rstrip(" ")
    if mapping.flow_style or not items:
        return f"{before} {in_brackets}{text[end:]}"
    rest_of_line, _, after = text[end:].partition("\n")
    indentation = " " * key_node.start_mark.column
    return f"{before}{rest_of_line}\n" + "".join(f"{indentation}{line}\n" for line in lines) + after


def _edited(text: str, path: KeyPath, expected: dict[str, Any], source: str) -> str:
    root = _root(text)
    entries = _entries(root, path)
    node = entries[-1][1] if entries else root
    if len(entries) < len(path) and (not entries or isinstance(node, yaml.MappingNode)):
        missing = path[: len(entries) + 1]
        if isinstance(node, yaml.MappingNode) and node.flow_style:
            # The file may be JSON, where keys need quotes.
            quoted = bool(node.value and node.value[0][0].style) or node is root
            key = json.dumps(missing[-1]) if quoted else missing[-1]
            return _extend_flow(text, node, [f"{key}: {json.dumps(lookup(expected, missing))}"])
        return _extend_block(text, node, _new_lines(source, path, lookup(expected, path), len(entries)))
    assert node is not None
    value = lookup(expected, path[: len(entries)])
    if isinstance(node, yaml.SequenceNode):
        items = list(map(json.dumps, value[len(node.value) :]))
        if node.flow_style:
            return _extend_flow(text, node, items)
        return _extend_block(text, node, [f"- {item}" for item in items])
    start, end = node.start_mark.index, node.end_mark.index
    blank = " " if start == end else ""  # a key without a value ends at its colon
    return f"{text[:start]}{blank}{json.dumps(value)}{text[end:]}"


def _new_lines(source: str, path: KeyPath, value: object, depth: int) -> list[str]:
    """Return the keys of a path from a depth on, as nested blocks, with their comments in `source`."""
    lines = []
    entries = _entries(_root(source), path)[depth:]
    for level, (key, _) in enumerate(entries):
        above = [line.strip() for line in source.splitlines()[: key.start_mark.line]]
        comment = list(takewhile(lambda line: line.startswith("#"), reversed(above)))
        lines += ["  " * level + line for line in (*reversed(comment), f"{key.value}:")]
    node = entries[-1][1]
    is_as_in_source = lookup(values(source), path) == value
    lines[-1] += " " + (source[node.start_mark.index : _end(node)] if is_as_in_source else json.dumps(value))
    return lines


def _root(text: str) -> yaml.Node | None:
    node: yaml.Node | None = yaml.compose(text, yaml.SafeLoader)
    return node


def _entries(node: yaml.Node | None, path: KeyPath) -> list[tuple[yaml.Node, yaml.Node]]:
    """Return the nodes of key and value for each part of a path, as far as it exists."""
    entries = []
    for part in path:
        pairs = node.value if isinstance(node, yaml.MappingNode) else ()
        entry = next((pair for pair in pairs if pair[0].value == part), None)
        if entry is None:
            break
        entries.append(entry)
        node = entry[1]
    return entries


def _extend_flow(text: str, node: yaml.CollectionNode, items: Sequence[str]) -> str:
    if node.value:
        place, addition = _end(_last_child(node)), "".join(f", {item}" for item in items)
    else:
        place, addition = node.end_mark.index - 1, ", ".join(items)
    return text[:place] + addition + text[place:]


def _extend_block(text: str, node: yaml.Node | None, lines: Sequence[str]) -> str:
    if isinstance(node, yaml.CollectionNode):
        # The node's own mark may be that of an anchor in the line above, so its first entry counts.
        first = node.value[0][0] if isinstance(node, yaml.MappingNode) else node.value[0]
        line = text[text.rfind("\n", 0, first.start_mark.index) + 1 :]
        place, indentation = _end_of_line(text, _end(node)), " " * (len(line) - len(line.lstrip(" ")))
    else:  # the text has nothing but comments
        place, indentation = len(text), ""
    before = text[:place]
    if before and not before.endswith("\n"):
        before += "\n"
    return before + "".join(f"{indentation}{line}\n" for line in lines) + text[place:]


def _last_child(node: yaml.CollectionNode) -> yaml.Node:
    child: yaml.Node = node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1]
    return child


def _end(node: yaml.Node) -> int:
    """Return the end of a node's last value. A block's own mark lies behind the comments that follow it."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        node = _last_child(node)
    return int(node.end_mark.index)


def _end_of_line(text: str, end: int) -> int:
    """Return the place behind the line break of the line in which a value ends."""
    return text.find("\n", end - 1) + 1 or len(text)
