"""Finds and reads the lists that policy files name."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.errors import DocumentError
from dnsproxy.sources.documents import documents, lists
from dnsproxy.util import files
from dnsproxy.util.yaml.yamldoc import parse_all

if TYPE_CHECKING:
    from collections.abc import Iterator


def read(policy_file: str, path: str, *, may_be_empty: bool = False) -> str:
    """Return the text of a list. DocumentError if it is not a complete file below the policy's directory.

    An octet that is not UTF-8 spoils only its own line.
    """
    policy = Path(policy_file)
    if not policy.is_file():  # A pipe has no directory.
        raise DocumentError.of(path, documents.NO_LIST_HERE)
    if not Path(os.path.realpath(path)).is_relative_to(policy.parent.resolve()):
        raise DocumentError.of(path, "is a link that leads out of the policy's directory: copy it there")
    if files.is_missing(Path(path)):
        raise DocumentError.of(path, "does not exist: create it, or remove its entry")
    text = files.read_text(Path(path), lists.MAX_SIZE, errors="replace")
    if not may_be_empty:
        refuse_empty(path, text)
    return text


def refuse_empty(path: str, text: str) -> None:
    """Raise DocumentError if a list has no text, as after a download that failed."""
    if not text or text.isspace():
        message = "is empty and may have been truncated: restore it, or write a comment if it has no names"
        raise DocumentError.of(path, message)


def named_by(policy_file: str, text: str) -> Iterator[str]:
    """Yield the paths of the lists that a policy file names, without reading them or reporting its errors."""
    if "file" not in text and "\\" not in text:  # YAML can spell a key with escapes.
        return
    for document in parse_all([(policy_file, text)], []):
        try:
            objects = documents.read(document)
        except DocumentError:
            continue
        for _, model in objects:
            if isinstance(model, documents.EgressPolicy):
                yield from (lists.path_of(policy_file, name) for name in model.spec.list_files)
