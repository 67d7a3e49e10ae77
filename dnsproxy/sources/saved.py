"""The folder `policy.saved`, in which the daemon itself writes the rules of the dashboard.

Root's commands read these files too, and must not work for a daemon that an attacker controls. So the folder
may hold only what the dashboard writes. A Domain, for example, would have root send any file as a password.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DocumentError
from dnsproxy.sources import list_files
from dnsproxy.sources.documents.documents import is_short_form
from dnsproxy.util import files
from dnsproxy.util.yaml.yamldoc import parse

if TYPE_CHECKING:
    from collections.abc import Container
    from pathlib import Path

KINDS: Final = "Endpoint", "EgressPolicy"
NO_LINKS: Final = "links are not allowed in policy.saved: move it to policy.directory"


def read(folder: Path, texts: files.TextReader, known: Container[str]) -> list[tuple[str, str]]:
    """Return (file, text) of the files that are not `known` yet. The folder is missing until the first rule.

    PermissionError if this user cannot list the folder, DocumentError for every other error.
    """
    try:
        paths = sorted(folder.iterdir())
    except FileNotFoundError:
        return []
    except PermissionError:
        raise
    except OSError as error:
        raise files.read_error(folder, error, "check policy.saved") from None
    paths = [
        path
        for path in paths
        if path.suffix in files.SUFFIXES and not path.name.startswith(".") and str(path) not in known
    ]
    for path in paths:
        if path.is_symlink():
            raise DocumentError.of(path, NO_LINKS)
    found = texts.read_all(map(str, paths))
    for file, text in found:
        _check_kinds(file, text)
    return found


@lru_cache(1_024)  # a reload parses only the files that have changed
def _check_kinds(file: str, text: str) -> None:
    for document in parse(text, file):
        has_kind = isinstance(document.value, dict) and document.value.get("kind") in KINDS
        if not (has_kind or is_short_form(document.value)):
            message = "policy.saved may hold only Endpoint and EgressPolicy: move this to policy.directory"
            raise DocumentError([document.problem((), message)])


@lru_cache(1_024)
def refuse_lists(file: str, text: str) -> None:
    """Raise DocumentError if a saved file names a list, which root's commands would open."""
    if any(list_files.named_by(file, text)):
        raise DocumentError.of(file, "a file in policy.saved cannot name a list: move it to policy.directory")
