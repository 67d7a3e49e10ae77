"""Finds the commits, merges and stashes of a run that protected or hidden files have spoiled."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from dnsproxy.sandbox.git.stale import git_command, has_content, words
from dnsproxy.sandbox.paths import quoted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from dnsproxy.sandbox.git.program import Git
    from dnsproxy.sandbox.git.repositories import Repository
    from dnsproxy.sandbox.git.stale import Index

_MOST_COMMITS: Final = 50
_MOST_BRANCHES: Final = 20
_LONGEST_LOG: Final = 1 << 20  # bytes that are read of what a run has added to a reflog
_COMMIT_ENTRY: Final = re.compile(
    rb"^[0-9a-f]+ ([0-9a-f]{40,64}) [^\t\n]*\tcommit(?: \(amend\))?:", re.MULTILINE
)


class History:
    """Create it before the run. It then only notes how far git's logs go, and starts no program."""

    def __init__(self, git: Git, repository: Repository) -> None:
        self._git, self._repository, self._top = git, repository, repository.top
        self._reflog = repository.own_folder / "logs/HEAD"
        self._reflog_size = _version(self._reflog)[0]
        self._stash_log = repository.git_folder / "logs/refs/stash"
        self._stash_version = _version(self._stash_log)
        self._folder_version = _version(repository.own_folder)

    def problems(self, index: Index, closed_part: Callable[[Index], Index]) -> Iterator[str]:
        """Yield messages. `closed_part` keeps the entries whose files the command could not change."""
        yield from self._spoiled_commits(closed_part)
        # The folder changes whenever git takes a lock in it, as it does for a merge or a rebase.
        if _version(self._repository.own_folder) != self._folder_version:
            yield from self._stopped_merge(index, closed_part)
        if _version(self._stash_log) != self._stash_version:
            yield from self._blocked_stash(closed_part)

    def _spoiled_commits(self, closed_part: Callable[[Index], Index]) -> Iterator[str]:
        for commit in self._new_commits():
            names = sorted(closed_part(self._changes(commit)))
            if names and self._read("for-each-ref", "--count=1", f"--contains={commit}"):
                yield (
                    f"the commit {commit[:12]} changes protected or hidden files: {words(names)}\n"
                    "  It may have them from another branch, or as empty if they were hidden. "
                    "If that is a mistake, switch to its branch and run:\n"
                    f"  {git_command(self._top)} restore --staged --source={commit[:12]}^ -- {words(names)}\n"
                    f"  {git_command(self._top)} commit -m 'Restore protected files'"
                )

    def _new_commits(self) -> list[str]:
        if _version(self._reflog)[0] <= self._reflog_size or not self._reflog.is_file():
            return []
        with self._reflog.open("rb") as file:
            file.seek(self._reflog_size)
            entries = _COMMIT_ENTRY.findall(file.read(_LONGEST_LOG))
        return [commit.decode() for commit in entries[-_MOST_COMMITS:]]

    def _stopped_merge(self, index: Index, closed_part: Callable[[Index], Index]) -> Iterator[str]:
        """Look for a branch that changes protected files, and whose other changes are on disk already."""
        for branch in self._unmerged_branches():
            try:
                changes = self._changes("HEAD", branch, since_merge_base=True)
            except OSError:  # It may have no common history.
                continue
            closed = closed_part(changes)
            unstaged = [name for name in changes if name not in closed and index.get(name) != changes[name]]
            if closed and any(has_content(self._top / name, *changes[name]) for name in unstaged):
                git, names = git_command(self._top), words(sorted(closed))
                yield (
                    f"git has applied only a part of {quoted(branch)}, which has other protected files: "
                    f"{names}\n"
                    "  Review them, stash all uncommitted changes, and repeat the pull or merge here:\n"
                    f"  {git} diff {quoted(f'HEAD...{branch}')} -- {names}\n"
                    f"  git -C {quoted(self._top)} stash push --include-untracked"
                )
                return

    def _unmerged_branches(self) -> list[str]:
        """Return the full names of the newest branches that HEAD does not contain."""
        newest = "--sort=-committerdate", f"--count={_MOST_BRANCHES}", "--format=%(refname)"
        listing = self._read("for-each-ref", "--no-merged=HEAD", *newest, "refs/heads", "refs/remotes")
        # A name may contain the spaces and line ends of Unicode, at which `split` and `splitlines` would cut.
        return listing.split("\n")[:-1]

    def _blocked_stash(self, closed_part: Callable[[Index], Index]) -> Iterator[str]:
        if not self._read("for-each-ref", "refs/stash"):
            return
        stashed = closed_part(self._changes("refs/stash^", "refs/stash"))
        names = sorted(name for name in stashed if has_content(self._top / name, *stashed[name]))
        if names:
            yield (
                f"the new stash cannot be applied, as git could not reset protected files: {words(names)}\n"
                "  Their changes are in the stash too. To get all its changes back:\n"
                f"  {git_command(self._top)} restore -- {words(names)}\n"
                f"  git -C {quoted(self._top)} stash pop"
            )

    def _changes(self, *revisions: str, since_merge_base: bool = False) -> Index:
        """Return the new mode and object of each path that a commit changes, or that differs between two."""
        options = ["-r", "-z", "--no-commit-id"]
        if since_merge_base:
            options.append("--merge-base")
        listing = self._read("diff-tree", *options, "--end-of-options", *revisions, "--")
        fields = listing.split("\0")[:-1]
        changes = {}
        for status, name in zip(fields[::2], fields[1::2], strict=True):
            _, mode, _, object_name, _ = status.split()
            changes[name] = mode, object_name
        return changes

    def _read(self, *arguments: str) -> str:
        return self._git.read(self._repository.own_folder, self._top, *arguments)


def _version(path: Path) -> tuple[int, int]:
    """Return the size of a file and the time of its last change; zeros if it is missing."""
    try:
        status = os.lstat(path)
    except OSError:
        return 0, 0
    return status.st_size, status.st_ctime_ns
