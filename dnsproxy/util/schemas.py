"""Tells editors where the JSON Schemas are, in comments that yaml-language-server reads.

The comments name a symbolic link beside the settings, which leads into the installation. So an upgrade brings
its own schemas, and a move to another installation changes only the link.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

LINK: Final = "etc/dnsproxy/schemas"  # below the root, as all paths of `init`
_COMMENT: Final = "# yaml-language-server: $schema="


def directory() -> Path:
    """Return where this installation has the schemas."""
    # In the Debian package, only the resolved path is the same for all versions of Python.
    return Path(__file__).resolve().parents[1] / "schemas"


def link(root: Path) -> None:
    """Let the link below a root lead to this installation. OSError if the user has something else there."""
    path = root / LINK
    if os.path.realpath(path) == str(directory()):
        return
    if path.is_symlink() and path.readlink().match("dnsproxy/schemas"):  # of another installation
        path.unlink()
    path.symlink_to(directory())


def with_comment(document: str, file: Path) -> str:
    """Return a new policy with a comment that names its schema, if the link is beside the file's directory.

    A file elsewhere is usually shared with other machines, whose editors would report our path as an error.
    """
    beside = file.absolute().parent.parent / "schemas"
    if os.path.realpath(beside) != str(directory()):
        return document
    location = str(beside / "documents.json")
    if re.search(r"[\s#]", location):  # The language server would cut the path there.
        location = "../schemas/documents.json"
    return document.replace("\napiVersion:", f"\n{_COMMENT}{location}\napiVersion:", 1)
