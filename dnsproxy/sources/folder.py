"""Which files of a folder are read. Every policy that is left out is named.

An error in a `*.yaml` or `*.yml` file refuses the whole folder. Files such as `*.json` and `*.YAML` are
optional, because release 0.1.0 ignored them and its folders still have to load: one that has an error, or
repeats an object, is left out.
"""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.rules import documents
from dnsproxy.rules.loading import endpoint_of
from dnsproxy.util import files
from dnsproxy.util.yamldoc import flat, parse
from dnsproxy.util.yamlparse import Budget, LimitError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from dnsproxy.config import PolicySection
    from dnsproxy.util.yamldoc import Document

# "check" reads them too, but an object may stand twice, as it does in the overlays of a repository.
Subfolders: TypeAlias = Literal["name", "read", "check"]

_KUSTOMIZE: Final = ("kustomization.yaml", "kustomization.yml")
_KIND = r"""kind["']?\s*:\s*["']?"""
_HOLDS_POLICY = re.compile(
    rf"dnsproxy/v1|endpointSelector|{_KIND}(?:Endpoint|EgressPolicy|\w*NetworkPolicy)\b"
).search
_HOLDS_DYNDNS = re.compile(rf"{_KIND}(?:Domain|Secret)\b").search


@dataclass(slots=True)
class Selection:
    """The (file, text) to load. `unread` names policies that are left out, `notes` other skipped files."""

    texts: list[tuple[str, str]] = field(default_factory=list)
    unread: list[Problem] = field(default_factory=list)
    notes: list[Problem] = field(default_factory=list)


def configured(section: PolicySection, *, optional: bool = False) -> Selection:
    """Read the policy folder. An empty one is an error: a volume that is not mounted must free nobody.

    Beside another source the folder is `optional`, and may be empty or missing.
    """
    reader = _Reader("read" if section.recursive else "name")
    if section.directory.exists() or not optional:
        reader.add_folder(section.directory)
    selection = reader.read()
    if not (selection.texts or optional):
        raise DocumentError([_about(section.directory, files.NO_FILES), *selection.unread])
    return selection


def named(paths: Iterable[Path], subfolders: Subfolders = "name") -> Selection:
    """Read the files, pipes and folders of a command line; `-` is standard input."""
    reader = _Reader(subfolders)
    for path in paths:
        if path.is_dir():
            reader.add_folder(path)
        else:
            reader.add_file(path)
    return reader.read()


class _Reader:
    def __init__(self, subfolders: Subfolders) -> None:
        self._subfolders = subfolders
        self._selection = Selection()
        self._required: list[Path] = []
        self._repeatable: list[Path] = []
        self._optional: list[Path] = []

    def add_file(self, path: Path) -> None:
        if str(path) == "-" or path.is_fifo():
            self._selection.texts.append((str(path), files.read_input(path)))
        else:
            self._add_yaml(path, self._required)

    def add_folder(self, folder: Path) -> None:
        names, errors = files.walk(folder)
        if errors and self._subfolders != "name":
            raise DocumentError(errors)
        self._selection.notes += errors
        left_out: Counter[str] = Counter()
        for name in names:
            path, (top, nested, _) = folder / name, name.partition("/")
            if nested and self._subfolders == "name":
                left_out[top] += _holds_ours(_peek(path))
            elif not name.endswith(files.SUFFIXES):
                self._add_other(path)
            elif not nested:
                self._add_yaml(path, self._required)
            elif (text := _peek(path)).strip() and not _holds_ours(text):  # such as the values of a chart
                self._skip(path, "it holds no policy")
            else:
                self._add_yaml(path, self._repeatable if self._subfolders == "check" else self._required)
        for name, count in (+left_out).items():
            held = "1 file" if count == 1 else f"{count} files"
            reason = (
                f"this subfolder has {held} with documents; move them up, or set `policy.recursive: true`"
            )
            self._leave_out(folder / name, reason)

    def _add_yaml(self, path: Path, chosen: list[Path]) -> None:
        if path.name in _KUSTOMIZE and not _is_object_of_ours(_peek(path)):
            self._skip(path, "it is for kustomize, and its namespace and patches are not applied")
        else:
            chosen.append(path)

    def _add_other(self, path: Path) -> None:
        if path.name.lower().endswith(files.ALL_SUFFIXES):
            self._optional.append(path)
        elif _holds_ours(_peek(path)):
            self._leave_out(path, "it holds documents, but its name does not end in .yaml, .yml or .json")

    def read(self) -> Selection:
        texts = self._selection.texts
        texts += files.read_paths(self._required)
        if self._repeatable or self._optional:
            claims = _Claims(texts)
            for file, text in files.read_paths(self._repeatable):
                try:
                    self._admit(file, text, claims)
                except LimitError:
                    raise
                except DocumentError:
                    texts.append((file, text))  # loading reports its errors, with those of the others
            for path in self._optional:
                self._read_optional(path, claims)
        return self._selection

    def _read_optional(self, path: Path, claims: _Claims) -> None:
        try:
            text = files.read_text(path, errors="surrogateescape")
            if _HOLDS_POLICY(text):
                self._admit(str(path), text, claims)
            else:
                self._skip(path, "it holds no policy")
        except DocumentError as error:
            first = error.problems[0]
            self._selection.unread.append(replace(first, message=f"{first.message}; the file is not read"))

    def _admit(self, file: str, text: str, claims: _Claims) -> None:
        if other := claims.add(file, text):
            self._leave_out(file, f"it repeats a name or an address of {other}")
        else:
            self._selection.texts.append((file, text))

    def _skip(self, path: Path, reason: str) -> None:
        self._selection.notes.append(_about(path, f"skipped: {reason}"))

    def _leave_out(self, path: Path | str, reason: str) -> None:
        self._selection.unread.append(_about(path, f"not read: {reason}"))


class _Claims:
    """The names and addresses of the objects in some texts, each with its file."""

    def __init__(self, texts: Iterable[tuple[str, str]]) -> None:
        self._budget = Budget()
        self._owners: dict[object, str] = {}
        self._size = 0
        for file, text in texts:
            self._size += len(text)
            with suppress(DocumentError):  # loading reports it
                self._owners |= dict.fromkeys(_claims(parse(text, file, self._budget)), file)

    def add(self, file: str, text: str) -> str | None:
        """Check a text and add it, or return the file that has one of its objects. DocumentError if bad."""
        if self._size + len(text) > files.TOGETHER:
            raise LimitError.of(file, f"goes beyond {files.TOGETHER >> 20} MiB of policies in all")
        budget = replace(self._budget)  # a file that is left out does not count
        parsed = parse(text, file, budget)
        for document in parsed:
            documents.read(document)
        claims = Counter(_claims(parsed))
        for claim, count in claims.items():
            if count > 1 or claim in self._owners:
                return self._owners.get(claim, file)
        self._owners |= dict.fromkeys(claims, file)
        self._budget = budget
        self._size += len(text)
        return None


def _claims(parsed: Iterable[Document]) -> Iterator[object]:
    for part in (part for document in parsed for part in flat(document)):
        match part.value:
            case {"kind": "Endpoint"}:
                for _, model in documents.read(part):
                    if isinstance(model, documents.EndpointDocument):
                        yield from endpoint_of(model, part.file).claims
            case {"kind": "CiliumClusterwideNetworkPolicy" as kind, "metadata": {"name": str(name)}}:
                yield kind, name
            case {"kind": str(kind), "metadata": {"name": str(name)} as metadata} if (
                kind in documents.ALL_KINDS
            ):
                yield kind, str(metadata.get("namespace") or "default"), name


def _peek(path: Path) -> str:
    """Return the text of a file that may be anything; empty if it cannot be read."""
    try:
        return files.read_text(path, errors="replace")
    except DocumentError:
        return ""


def _holds_ours(text: str) -> bool:
    return bool(_HOLDS_POLICY(text) or _HOLDS_DYNDNS(text))


def _is_object_of_ours(text: str) -> bool:
    """Tell whether a text has one of our kinds at its top level, not only as the target of a patch."""
    return bool(re.search(rf"^{_KIND}(?:{'|'.join(documents.ALL_KINDS)})\b", text, re.MULTILINE))


def _about(path: Path | str, message: str) -> Problem:
    return Problem(str(path), 0, 0, "", message)
