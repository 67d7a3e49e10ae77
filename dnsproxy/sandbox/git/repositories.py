"""Finds the parts of git repositories that make git run programs: hooks and configuration."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.sandbox.paths import is_closed

if TYPE_CHECKING:
    from collections.abc import Iterator

_SECTION: Final = re.compile(r"\s*\[(\w+)[^]]*\]")
_SETTING: Final = re.compile(r'\s*(\w+)\s*=\s*"?([^"#;]*[^"#;\s])')
_INCLUDES: Final = ("include.path", "includeif.path")
_MOST_FILES: Final = 100  # of configuration, which may include each other
_DEPTH: Final = 2  # levels of folders in which a writable folder is searched for repositories


class Repository(NamedTuple):
    """A work tree, and the folder that has its objects and configuration. Both may be the same."""

    top: Path
    git_folder: Path

    def files(self) -> Iterator[Path]:
        """Yield the other files that must not change, apart from `configuration`. Some may not exist."""
        if (self.top / ".git").is_file():
            yield self.top / ".git"
        for folder in self.git_folders():
            yield from (folder / name for name in ("config.worktree", "commondir"))

    def configuration(self) -> list[Path]:
        """Return its files of configuration, and those that they include. Some may not exist."""
        own = [folder / "config" for folder in self.git_folders() if not _read(folder / "commondir")]
        return _with_includes(own)

    def hook_folders(self) -> Iterator[Path]:
        """Yield the folders in which git looks for hooks. Some may not exist."""
        yield from (folder / "hooks" for folder in self.git_folders() if not _read(folder / "commondir"))
        for path in _with_includes([*_user_configuration(), self.git_folder / "config"]):
            for key, value in _settings(path):
                if key == "core.hookspath":
                    hooks = self.top / value
                    yield hooks.parent if hooks.name == "_" else hooks  # husky's scripts are beside that

    def git_folders(self) -> list[Path]:
        """Return its own folder, and those of its submodules and linked work trees."""
        return [self.git_folder, *_nested_git_folders(self.git_folder)]


def around(path: Path) -> Repository | None:
    """Return the repository that a folder belongs to."""
    return next(filter(None, map(_at, (path, *path.parents))), None)


def inside(folder: Path, depth: int = _DEPTH) -> Iterator[Repository]:
    """Yield the repositories at a folder, and in the first levels below it."""
    if repository := _at(folder):
        yield repository
    for child in _subfolders(folder) if depth else ():
        if child.name not in (".git", "node_modules"):
            yield from inside(child, depth - 1)


def closed_folders(folder: Path, depth: int = _DEPTH + 1) -> Iterator[Path]:
    """Yield the folders that `inside` cannot look into, although this user could open them with chmod."""
    if is_closed(folder):
        yield folder
    for child in _subfolders(folder) if depth and folder.name != "node_modules" else ():
        if depth > 1 or child.name == ".git":
            yield from closed_folders(child, depth - 1)


def _user_configuration() -> list[Path]:
    home = os.environ.get("HOME", "/")
    return [
        Path(home, ".gitconfig"),
        Path(os.environ.get("XDG_CONFIG_HOME") or f"{home}/.config", "git/config"),
    ]


def _with_includes(files: list[Path]) -> list[Path]:
    found = list(files)
    for path in found:
        if len(found) < len(files) + _MOST_FILES:
            found += (path.parent / value for key, value in _settings(path) if key in _INCLUDES)
    return found


def _settings(path: Path) -> Iterator[tuple[str, str]]:
    """Yield `section.key` in lower case, and the value as a path (git-config(1))."""
    section = ""
    for line in _read(path).splitlines():
        if head := _SECTION.match(line):
            section = head[1]
        if setting := _SETTING.match(line, head.end() if head else 0):
            value = os.path.expanduser(setting[2])  # noqa: PTH111 - it leaves an unknown user alone
            yield f"{section}.{setting[1]}".lower(), value


def _at(folder: Path) -> Repository | None:
    # An earlier command may have removed HEAD, so that the next one finds the hooks unprotected.
    if _is_git_folder(folder / ".git") or os.access(folder / ".git/config", os.F_OK):
        return Repository(folder, (folder / ".git").resolve())
    if _is_git_folder(folder):
        return Repository(folder.parent if folder.name == ".git" else folder, folder)
    # A submodule or a linked work tree has a file that names its folder. That may name the main folder.
    named = _read(folder / ".git").removeprefix("gitdir:").strip()
    if not (named and _is_git_folder(folder / named)):
        return None
    return Repository(folder, (folder / named / _read(folder / named / "commondir").strip()).resolve())


def _nested_git_folders(git_folder: Path) -> Iterator[Path]:
    candidates = [*_subfolders(git_folder / "worktrees"), *_subfolders(git_folder / "modules")]
    for candidate in candidates:
        if _is_git_folder(candidate):
            yield candidate
            yield from _nested_git_folders(candidate)
        else:  # the name of a submodule may have slashes
            candidates += _subfolders(candidate)


def _is_git_folder(folder: Path) -> bool:
    return os.access(folder / "HEAD", os.F_OK) and any(
        os.access(folder / name, os.F_OK) for name in ("objects", "commondir")
    )


def _subfolders(folder: Path) -> list[Path]:
    with suppress(OSError), os.scandir(folder) as entries:
        return [Path(entry) for entry in entries if entry.is_dir(follow_symlinks=False)]
    return []


def _read(path: Path) -> str:
    with suppress(OSError):
        if path.is_file():
            return os.fsdecode(path.read_bytes())
    return ""
