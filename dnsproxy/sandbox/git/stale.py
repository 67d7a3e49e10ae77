"""Finds what git has left half done in the sandbox, because it could not change a protected file."""

from __future__ import annotations

import hashlib
import os
import stat
from itertools import islice
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.sandbox.git.program import GITLINK
from dnsproxy.sandbox.paths import quoted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from dnsproxy.sandbox.git.repositories import Repository

Index: TypeAlias = dict[str, tuple[str, str]]  # the mode and the object of each path
_SAMPLE: Final = 20


def stale_files(top: Path, before: Index, after: Index) -> Iterator[str]:
    """Yield a message if protected files differ from an index that the command has changed."""
    changed = _changed_names(before, after)
    outdated = [name for name in changed if name in after and not has_content(top / name, *after[name])]
    left_over = [name for name in changed if name not in after and os.path.lexists(top / name)]
    if not (outdated or left_over):
        return
    git, names = git_command(top), sorted(outdated + left_over)
    lines = [f"git could not update these protected files: {words(names)}"]
    # Git does not have what the user had changed or hidden, so no command may overwrite that.
    own = [name for name in names if _has_own_changes(top / name, before.get(name))]
    outdated = [name for name in outdated if name not in own]
    left_over = [name for name in left_over if name not in own]
    if outdated or left_over:
        lines.append("  The command may have chosen their new content, so review it before you take it:")
    if outdated:
        lines += [f"  {git} diff -R -- {words(outdated)}", f"  {git} restore -- {words(outdated)}"]
    if left_over:
        lines.append(f"  {git} clean -f -- {words(left_over)}")
    if own:
        lines.append(f"  These have uncommitted changes of yours, so merge them by hand: {words(own)}")
    yield "\n".join(lines)


def _changed_names(before: Index, after: Index) -> list[str]:
    names = sorted(before.keys() | after.keys())
    return [name for name in names if before.get(name) != after.get(name)]


def _has_own_changes(path: Path, entry: tuple[str, str] | None) -> bool:
    return os.path.lexists(path) and not (entry and has_content(path, *entry))


def changed_hidden_files(top: Path, before: Index, after: Index) -> Iterator[str]:
    """Yield a message if the command has changed the entries of hidden files in the index."""
    changed = [name for name in _changed_names(before, after) if name in before]
    if changed:
        yield (
            f"git now has another version of these hidden files, perhaps an empty one: {words(changed)}\n"
            f"  Your files are unchanged. Compare them with: {git_command(top)} diff HEAD -- {words(changed)}"
        )


def parts_of(repository: Repository) -> list[Path]:
    """Return the files that a repository or a linked work tree keeps for as long as it exists."""
    is_linked = repository.own_folder != repository.git_folder
    names = ("HEAD", "gitdir", "index", "logs") if is_linked else ("HEAD", "objects")
    return list(filter(os.path.lexists, (repository.own_folder / name for name in names)))


def half_removed(repository: Repository, parts: list[Path]) -> Iterator[str]:
    """Yield a message if a repository or a linked work tree has lost some of its `parts`."""
    top, own_folder = repository.top, repository.own_folder
    missing = [part.name for part in parts if not os.path.lexists(part)]
    if not (missing and os.path.lexists(own_folder)):
        return
    is_linked = own_folder != repository.git_folder
    if not is_linked and os.path.lexists(own_folder / "objects"):
        yield (
            f"the repository {quoted(top)} has lost its file HEAD, but not its history. To repair it, "
            f"write 'ref: refs/heads/BRANCH' to {quoted(own_folder / 'HEAD')}"
        )
        return
    kind = "work tree" if is_linked else "repository"
    problem = f"the {kind} {quoted(top)} is protected, and only partly removed"
    if ".git" not in own_folder.parts:  # An earlier command can make any folder look like a bare repository.
        yield f"{problem}. Remove the rest outside the sandbox"
        return
    # The work tree may still have uncommitted files, so the command names only what belongs to git.
    leftovers = dict.fromkeys((top / ".git", own_folder))
    yield f"{problem}. To remove the rest of git's own files:\n  rm -r {' '.join(map(quoted, leftovers))}"


def checked_out_files(top: Path, index: Index) -> list[Path]:
    """Return a few files of a submodule. `emptied_submodule` looks for them at the end."""
    paths = (top / name for name, (mode, _) in index.items() if mode != GITLINK)
    return list(islice(filter(os.path.lexists, paths), _SAMPLE))


def emptied_submodule(top: Path, files: list[Path], after: Index) -> Iterator[str]:
    """Yield a message if git has begun to remove a submodule, which fails at its protected file `.git`."""
    has_files = any(map(os.path.lexists, files)) or checked_out_files(top, after)
    if not files or has_files:
        return
    problem = (
        f"the submodule {quoted(top)} is protected, and only partly removed. Repeat the command that "
        "removes it outside the sandbox, with --force, which discards uncommitted changes. "
        "Or get its files back with:"
    )
    lines = [problem]
    if not after:  # Git has emptied the index too.
        lines.append(f"  git -C {quoted(top)} reset --quiet")
    # Unlike `reset --hard`, this keeps what is staged, and overwrites no file.
    lines.append(f"  git -C {quoted(top)} checkout-index --all --quiet")
    yield "\n".join(lines)


def stopped_switch(top: Path, after: Index) -> Iterator[str]:
    """Yield a message if a switch has removed the list of submodules, and then failed to remove one."""
    if ".gitmodules" in after and not os.path.lexists(top / ".gitmodules"):
        yield (
            f"{quoted(top / '.gitmodules')} is gone, but its submodules are protected. Repeat the switch "
            "outside the sandbox, with --force, which discards uncommitted changes. "
            "Or get the file back with:\n"
            f"  git -C {quoted(top)} restore .gitmodules"
        )


def lost_work_trees(repository: Repository, known_folders: Collection[Path]) -> Iterator[str]:
    """Yield a message for each work tree that the command has added in a place that ended with it."""
    for own_folder, top in repository.linked_work_trees().items():
        if own_folder not in known_folders and not os.path.lexists(top / ".git"):
            yield (
                f"the new work tree {quoted(top)} is gone, but git still lists it. To free its branch:\n"
                f"  git -C {quoted(repository.top)} worktree prune"
            )


def has_content(path: Path, mode: str, object_name: str) -> bool:
    """Compare without git, which would run filters."""
    try:
        if path.is_symlink():
            content, is_executable = os.fsencode(path.readlink()), False
        elif path.is_file():
            content, is_executable = path.read_bytes(), bool(path.stat().st_mode & stat.S_IXUSR)
        else:  # The command has chosen the name, and a pipe has no end.
            return False
    except OSError:
        return False
    algorithm = "sha1" if len(object_name) == 40 else "sha256"
    digest = hashlib.new(algorithm, b"blob %d\0%b" % (len(content), content), usedforsecurity=False)
    return digest.hexdigest() == object_name and is_executable == (mode == "100755")


def git_command(top: Path) -> str:
    """Return the start of a command for the user, which takes paths as they are."""
    return f"git -C {quoted(top)} --literal-pathspecs"


def words(names: list[str]) -> str:
    """Return paths as words for the shell."""
    return " ".join(map(quoted, names))
