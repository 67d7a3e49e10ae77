"""Follows a path through its symbolic links, one step at a time, and shows it to the user."""

from __future__ import annotations

import os
import re
import shlex
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

_MOST_LINKS: Final = 40  # as in the kernel


def steps(path: Path) -> list[Path]:
    """Return every folder, link and file that the kernel passes on the way to a path, in that order."""
    passed: list[Path] = []
    current, remaining, links = Path("/"), list(path.absolute().parts[1:]), 0
    while remaining and links <= _MOST_LINKS:
        name = remaining.pop(0)
        if name == "..":
            current = current.parent
            continue
        passed.append(current / name)
        try:
            target = (current / name).readlink()
        except OSError:  # it is not a link
            current /= name
            continue
        links += 1
        if target.is_absolute():
            current, target = Path("/"), target.relative_to(target.anchor)
        remaining[:0] = target.parts
    return passed


def resolved(path: Path) -> Path:
    """Return a path without links. Unlike `Path.resolve`, this fails for no link that a command can make."""
    try:
        return Path(os.path.realpath(path))
    except RecursionError:  # the kernel does not follow so many links either
        return path


def differs_by_process(path: Path) -> bool:
    """Tell whether a path may lead elsewhere for another process, as `/proc/self/cwd` does."""
    return Path("/proc") in steps(path)


def is_closed(path: Path) -> bool:
    """Tell whether this is a folder of ours that we cannot list or enter until we change its mode."""
    try:
        status = path.lstat()
    except OSError:
        return False
    is_ours = stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()
    return is_ours and not os.access(path, os.R_OK | os.X_OK)


def is_within(path: Path, folders: Iterable[Path]) -> bool:
    """Tell whether a resolved path is one of the folders, or below one."""
    return any(path.is_relative_to(folder) for folder in folders)


def quoted(path: Path | str) -> str:
    """Return a path as a word for the shell. The command may have chosen it, so it is escaped."""
    if str(path).isprintable():
        return shlex.quote(str(path))
    octets = os.fsencode(path)
    escaped = re.sub(rb"[^\w./-]", lambda found: b"\\x%02x" % ord(found[0]), octets)
    return f"$'{escaped.decode()}'"
