"""Finds what git has left half done in the sandbox, because it could not change a protected file."""

from __future__ import annotations

import hashlib
import os
from typing import TYPE_CHECKING, TypeAlias

from dnsproxy.sandbox.paths import quoted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from dnsproxy.sandbox.git.repositories import Repository

Index: TypeAlias = dict[str, tuple[str, str]]  # the mode and the object of each path


def stale_files(top: Path, before: Index, after: Index) -> Iterator[str]:
    """Yield a message if protected files differ from an index that the command has changed."""
    changed = sorted(name for name in before.keys() | after.keys() if before.get(name) != after.get(name))
    outdated = [name for name in changed if name in after and not _has_content(top / name, *after[name])]
    left_over = [name for name in changed if name not in after and os.path.lexists(top / name)]
    if not (outdated or left_over):
        return
    git = f"git -C {quoted(top)} --literal-pathspecs"
    lines = [
        f"git could not update these protected files: {_words(sorted(outdated + left_over))}",
        "  The command may have chosen their new content, so review it before you take it:",
    ]
    if outdated:
        lines += [f"  {git} diff -R -- {_words(outdated)}", f"  {git} restore -- {_words(outdated)}"]
    if left_over:
        lines.append(f"  {git} clean -f -- {_words(left_over)}")
    yield "\n".join(lines)


def parts_of(repository: Repository) -> list[Path]:
    """Return the files that a linked work tree keeps for as long as it exists."""
    if repository.own_folder == repository.git_folder:
        return []
    paths = (repository.own_folder / name for name in ("HEAD", "gitdir", "index", "logs"))
    return list(filter(os.path.lexists, paths))


def half_removed(repository: Repository, parts: list[Path]) -> Iterator[str]:
    """Yield a message if a linked work tree has lost some of its `parts`."""
    if os.path.lexists(repository.own_folder) and not all(map(os.path.lexists, parts)):
        yield (
            f"the work tree {quoted(repository.top)} is protected, and only partly removed. "
            "If it has nothing that you need, finish with:\n"
            f"  rm -r {quoted(repository.top)} {quoted(repository.own_folder)}"
        )


def lost_work_trees(repository: Repository, known_folders: Collection[Path]) -> Iterator[str]:
    """Yield a message for each work tree that the command has added in a place that ended with it."""
    for own_folder, top in repository.linked_work_trees().items():
        if own_folder not in known_folders and not os.path.lexists(top / ".git"):
            yield (
                f"the new work tree {quoted(top)} is gone, but git still lists it. To free its branch:\n"
                f"  git -C {quoted(repository.top)} worktree prune"
            )


def _has_content(path: Path, mode: str, object_name: str) -> bool:
    """Compare without git, which would run filters."""
    try:
        if not (
            path.is_symlink() or path.is_file()
        ):  # the command has chosen the name, and a pipe has no end
            return False
        content = os.fsencode(path.readlink()) if path.is_symlink() else path.read_bytes()
        is_executable = not path.is_symlink() and bool(path.stat().st_mode & 0o100)
    except OSError:
        return False
    algorithm = "sha1" if len(object_name) == 40 else "sha256"
    digest = hashlib.new(algorithm, b"blob %d\0%b" % (len(content), content), usedforsecurity=False)
    return digest.hexdigest() == object_name and is_executable == (mode == "100755")


def _words(names: list[str]) -> str:
    return " ".join(map(quoted, names))
