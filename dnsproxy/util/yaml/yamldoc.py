"""YAML text -> plain values with their places in the text, and then checked models.

A fault has file:line:column, its path in the document, and the expected form.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import reduce
from operator import getitem
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, TypeVar, get_args

from pydantic import AfterValidator, AliasChoices, BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.util.lookalikes import foreign_letter_in, lookalike_in
from dnsproxy.util.text import placeholder
from dnsproxy.util.yaml import yamlparse
from dnsproxy.util.yaml.yamlparse import MAX_PROBLEMS, Budget, LimitError, Node, keys_of, position

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from pydantic.fields import FieldInfo

Path: TypeAlias = tuple[str | int, ...]
Step: TypeAlias = tuple[Node, Node]  # the key of a value (in a list, the value itself), the value
M = TypeVar("M", bound=BaseModel)

MAX_DEPTH, MAX_VALUES = yamlparse.MAX_DEPTH, yamlparse.MAX_VALUES
_MAX_LISTED = 100_000  # errors; pydantic lists all or none, at 1 KB each

_SINGLE_ENTRY = re.compile(r"[-\w.*:/]{1,100}").fullmatch
_BARE_KEY = re.compile(r"[A-Za-z_][-\w]*").fullmatch


class Model(BaseModel):
    """The base of all document models. Unknown keys are faults, and values are not converted.

    pydantic makes the validator of a model when it is first used (`defer_build`): few are, in each process.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, defer_build=True)


@dataclass(frozen=True, slots=True)
class Unit:
    """The unit of a number, for messages about it: `Annotated[int, Unit("seconds")]`."""

    text: str


def empty() -> Any:  # noqa: ANN401 - the default of a field with any model
    """Return a default for a field with a model: if the field is missing, it counts as empty.

    An instance as default would need a validator of its own, besides that of the model around it.
    """
    return Field(default={}, validate_default=True)


class CamelModel(Model):
    """A model with keys in camel case."""

    model_config = ConfigDict(alias_generator=to_camel)


_OBJECT_NAME = re.compile(r"[a-z0-9](?:[-a-z0-9.]*[a-z0-9])?").fullmatch


def _object_name(text: str) -> str:
    if not _OBJECT_NAME(text) or ".." in text or len(text) > 253:
        raise ValueError(f"invalid name {text!r}: use at most 253 lower-case letters, digits, '-' and '.'")
    return text


def _namespace(text: str) -> str:
    if not _OBJECT_NAME(text) or "." in text or len(text) > 63:
        raise ValueError(f"invalid namespace {text!r}: use at most 63 lower-case letters, digits and '-'")
    return text


ObjectName: TypeAlias = Annotated[str, AfterValidator(_object_name)]
Namespace: TypeAlias = Annotated[str, AfterValidator(_namespace)]


class Metadata(CamelModel):
    """The identity of an object. Keys that only a Kubernetes API server writes are accepted and ignored."""

    name: ObjectName
    namespace: Namespace | None = None
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = Field(None, repr=False)  # may hold a copy of a whole Secret
    uid: Any = None
    creation_timestamp: Any = None
    deletion_timestamp: Any = None
    deletion_grace_period_seconds: Any = None
    resource_version: Any = None
    generation: Any = None
    generate_name: Any = None
    managed_fields: Any = None
    owner_references: Any = None
    finalizers: Any = None
    self_link: Any = None


class KubernetesObject(CamelModel):
    """The head of every object."""

    api_version: str
    kind: str
    metadata: Metadata

    @property
    def namespace(self) -> str:
        """The namespace, `default` where none is written."""
        return self.metadata.namespace or "default"


class FaultError(ValueError):
    """A validator found a fault at `path`, inside the value that it checks."""

    def __init__(self, message: str, *path: str | int) -> None:
        super().__init__(message)
        self.path = path


@dataclass(frozen=True, slots=True, eq=False)
class Document:
    """One YAML document, or the part of a document at the path `at`. Without a `node` it has no text."""

    file: str
    value: Any
    node: Node | None = None
    at: Path = ()
    index: dict[int, dict[str, Step]] = field(default_factory=dict, repr=False)

    def where(self, path: Path, *, key: bool = False) -> tuple[int, int]:
        """Return line and column (from 1) of the value at `path`, or of its key.

        If a part of the path is missing, the nearest value above it counts.
        """
        if self.node is None:
            return 0, 0
        node = spot = self.node
        for part in path:
            step = self._step(node, part)
            if step is None:
                break
            spot, node = step
        return position(spot if key else node)

    def problem(self, path: Path, message: str, *, key: bool = False) -> Problem:
        """Return a Problem with the value at `path`, or with its key."""
        lookalike = next(filter(None, map(lookalike_in, self._texts_at(path))), None) if message else None
        if lookalike:
            message += f"; this has {lookalike}"
        return Problem(self.file, *self.where(path, key=key), path_text(self.at + path), message)

    def _texts_at(self, path: Path) -> list[str]:
        """Return the key at `path`, and its value if that is text, or else the keys inside it."""
        try:
            value = reduce(getitem, path, self.value)
        except (LookupError, TypeError):
            return []
        inside = value if isinstance(value, dict) else [value]
        return [text for text in (*path[-1:], *inside) if isinstance(text, str)]

    def part(self, *path: str | int) -> Document:
        """Return the value at `path` as a document of its own."""
        node, value = self.node, self.value
        for part in path:
            step = (None, None) if node is None else self._step(node, part)
            if step is None:
                raise KeyError(path)
            node, value = step[1], value[part]
        return Document(self.file, value, node, self.at + path, self.index)

    def _step(self, node: Node, part: str | int) -> Step | None:
        """Return the key and the value of `part` in a node; None if it is missing."""
        if isinstance(node, int):
            return None
        if node.is_mapping:
            if id(node) not in self.index:  # kept, since every key may have an error
                self.index[id(node)] = keys_of(node)
            return self.index[id(node)].get(str(part))
        if isinstance(part, int) and part < len(node.children):
            return node.children[part], node.children[part]
        return None


def path_text(path: Path) -> str:
    """Return a path as people write it: `spec.allow[0].ports[1]`, `metadata.labels["a/b"]`."""
    return "".join(map(_part_text, path)).removeprefix(".")


def _part_text(part: str | int) -> str:
    if isinstance(part, int):
        return f"[{part}]"
    return f".{part}" if _BARE_KEY(part) else f'["{part}"]'


# --- text to documents


def parse(text: str, file: str, budget: Budget | None = None) -> list[Document]:
    """Return the documents of a YAML text, without empty ones. Texts read together share a budget."""
    return [Document(file, value, node) for value, node in yamlparse.read(text, file, budget or Budget())]


def parse_all(texts: Iterable[tuple[str, str]], problems: list[Problem]) -> list[Document]:
    """Return the documents of some (file, text), and add their errors; LimitError if they are too large."""
    budget, documents = Budget(), []
    for file, text in texts:
        try:
            documents += parse(text, file, budget)
        except LimitError:
            raise
        except DocumentError as error:
            problems += error.problems
    return documents


# --- documents to checked models

_EXPECTED = {
    **dict.fromkeys(("string_type", "string_sub_type"), "text"),
    **dict.fromkeys(("int_type", "int_from_float"), "a whole number"),
    **dict.fromkeys(("list_type", "tuple_type"), "a list"),
    **dict.fromkeys(("dict_type", "model_type", "model_attributes_type"), "a mapping"),
    "float_type": "a number",
    "bool_type": "true or false",
    "none_required": "nothing",
}
_BOUNDS = ("greater_than", "greater_than_equal", "less_than", "less_than_equal")
_KINDS = {type(None): "nothing", bool: "true or false", int: "a number", float: "a number", str: "text",
          list: "a list", dict: "a mapping"}  # fmt: skip


def flat(document: Document) -> list[Document]:
    """Return the objects in a document: itself, or the items of a Kubernetes list."""
    value = document.value
    if not isinstance(value, dict) or not str(value.get("kind")).endswith("List"):
        return [document]
    items = value.get("items")
    if items is None and "spec" in value:  # a kind such as AccessList
        return [document]
    if not isinstance(items, list):
        raise DocumentError([document.problem(("items",), "a List must have a list of objects under items")])
    return [part for place in range(len(items)) for part in flat(document.part("items", place))]


def check(document: Document, model: type[M], context: object = None) -> M:
    """Return the document as `model`. DocumentError has every fault, at its place."""
    try:
        return model.model_validate(document.value, context=context)
    except ValidationError as error:
        count = error.error_count()
        listed = error.errors(include_url=False)[:MAX_PROBLEMS] if count <= _MAX_LISTED else []
    problems = [_problem(document, model, details) for details in listed]
    problems.sort(key=lambda problem: (problem.line, problem.column))
    if count > len(listed):
        problems.append(
            document.problem((), f"has {count:,} errors in total: check that it is the right file")
        )
    raise DocumentError(problems)


def _problem(document: Document, model: type[BaseModel], fault: Any) -> Problem:  # noqa: ANN401 - pydantic's ErrorDetails
    kind = fault["type"]
    path = _path(document.value, fault["loc"], absent=kind == "missing")
    if kind == "extra_forbidden":
        return document.problem(path, _unknown_key(model, path), key=True)
    error = fault.get("ctx", {}).get("error")
    named = fault["loc"][-1:] == ("[key]",)  # pydantic's sign that the key of a mapping is at fault
    message = _message(fault)
    if _is_right_without_quotes(fault):
        message += ": write it without quotes"
    elif kind == "missing" or kind in _EXPECTED or kind in _BOUNDS:
        info = _fields(model, path[:-1]).get(str(path[-1])) if path else None
        message = _with_advice(message, fault, info, str(path[-1])) if info else message
    # This is how the file of dnsmasq reads as YAML. A single entry is text too, but has other errors.
    if not path and kind in _EXPECTED and isinstance(document.value, str):
        message += ": write YAML, with lines of the form `key: value`"
    return document.problem(path + getattr(error, "path", ()), message, key=named)


def _is_right_without_quotes(fault: Any) -> bool:  # noqa: ANN401 - pydantic's ErrorDetails
    """Tell whether a text has the expected type once its quotes are gone, as "5" and "[a, b]" have."""
    text, expected = fault["input"], _EXPECTED.get(fault["type"])
    if not isinstance(text, str) or placeholder(text):
        return False
    if expected in ("a list", "a mapping"):
        return text[:1] + text[-1:] == ("[]" if expected == "a list" else "{}")
    plain_type = type(yamlparse.plain_value(text))
    return expected == _KINDS[plain_type] or (expected, plain_type) == ("a whole number", int)


def _with_advice(message: str, fault: Any, info: FieldInfo, key: str) -> str:  # noqa: ANN401 - pydantic's ErrorDetails
    """Return the message for a missing value, a wrong type or a bound, with what its field can add."""
    kind, value = fault["type"], fault["input"]
    unit = next((marker.text for marker in info.metadata if isinstance(marker, Unit)), None)
    if kind in _BOUNDS:
        return f"{message} {unit}" if unit else message
    if info.examples:
        return f"{message}; for example, {key}: {info.examples[0]}"
    if _EXPECTED.get(kind) == "a mapping":
        keys = "" if kind == "dict_type" else ", ".join(_fields(info.annotation, ()))
        return f"{message}; write {key}: {{KEY: VALUE}}" + (f"; valid keys: {keys}" if keys else "")
    if _EXPECTED.get(kind) == "a list" and not _fields(info.annotation, (0,)) and (listed := _as_list(value)):
        return f"expected a list: write {listed}"
    if not isinstance(value, str) or placeholder(value):
        return message
    if unit:
        example = f", such as {info.default:g}" if info.default else ""
        return f"expected a number of {unit}{example}"
    return message


def _as_list(value: object) -> str | None:
    """Return a single entry, or several with commas between them, as a list. Other text may be a secret."""
    entries = re.split(", ?", str(value)) if type(value) in (str, int) else []
    if not entries or not all(map(_SINGLE_ENTRY, entries)):
        return None
    return f"[{', '.join(map(_as_item, entries))}]"


def _as_item(entry: str) -> str:
    return entry if _BARE_KEY(entry) or entry.isdecimal() else f'"{entry}"'


def _path(value: Any, loc: tuple[Any, ...], *, absent: bool) -> Path:  # noqa: ANN401 - any plain value
    """Return a pydantic location without the tags of unions, which are not in the document."""
    path: list[str | int] = []
    for place, part in enumerate(loc, 1):
        if (isinstance(value, dict) and part in value) or (isinstance(value, list) and isinstance(part, int)):
            value = value[part]
            path.append(part)
        elif absent and place == len(loc):
            path.append(part)
    return tuple(path)


def _message(fault: Any) -> str:  # noqa: ANN401 - pydantic's ErrorDetails
    kind, context = fault["type"], fault.get("ctx", {})
    if isinstance(fault["input"], str) and (message := placeholder(fault["input"])):
        return message
    if kind in _EXPECTED:
        found = _KINDS.get(type(fault["input"]), "something else")
        quotes = (
            ": write it in quotes"
            if _EXPECTED[kind] == "text" and isinstance(fault["input"], int | float)
            else ""
        )
        return f"expected {_EXPECTED[kind]}, found {found}{quotes}"
    if kind in _MESSAGES:
        return _MESSAGES[kind](context)
    return str(fault["msg"]).removeprefix("Input ")


def _too_short(context: dict[str, Any]) -> str:
    if not context.get("actual_length"):
        return "empty: at least one entry is needed"
    return f"too short: at least {context['min_length']} are needed"


_MESSAGES: dict[str, Callable[[dict[str, Any]], str]] = {
    "missing": lambda _: "required, but missing",
    "literal_error": lambda context: f"expected {context['expected']}",
    "enum": lambda context: f"expected {context['expected']}",
    "value_error": lambda context: str(context["error"]),
    "too_short": _too_short,
    "too_long": lambda context: f"too long: at most {context['max_length']} are allowed",
    "greater_than": lambda context: f"expected more than {context['gt']:g}",
    "greater_than_equal": lambda context: f"expected at least {context['ge']:.10g}",
    "less_than": lambda context: f"expected less than {context['lt']:g}",
    "less_than_equal": lambda context: f"expected at most {context['le']:.10g}",
    "finite_number": lambda _: "expected a finite number",
}


def _unknown_key(model: type[BaseModel], path: Path) -> str:
    key, known = str(path[-1]), sorted(_fields(model, path[:-1]))
    from difflib import get_close_matches  # noqa: PLC0415 - half a MB, for a text with a fault

    # With the usual cutoff of 0.6, `hostname` would count as a misspelling of `username`.
    close = get_close_matches(key, known, 1, cutoff=0.65) or get_close_matches(
        key.lower(), known, 1, cutoff=0.65
    )
    hint = f"did you mean {close[0]!r}?" if close else f"valid keys: {', '.join(known)}"
    if letter := foreign_letter_in(key):
        hint += f" It has {letter}" if close else f"; this has {letter}"
    return f"unknown key {key!r}: {hint}"


def _fields(annotation: Any, path: Path) -> dict[str, FieldInfo]:  # noqa: ANN401 - any type annotation
    """Return the fields that a type allows at `path`, by their keys."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        fields = {info.alias or name: info for name, info in annotation.model_fields.items()}
        for declared in annotation.model_fields.values():
            if isinstance(declared.validation_alias, AliasChoices):
                fields |= dict.fromkeys(map(str, declared.validation_alias.choices), declared)
        if not path:
            return fields
        info = fields.get(str(path[0]))
        return _fields(info.annotation, path[1:]) if info else {}
    inside = path[1:] if path and isinstance(path[0], int) else path
    return {key: info for argument in get_args(annotation) for key, info in _fields(argument, inside).items()}
