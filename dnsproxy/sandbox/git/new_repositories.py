"""Checks the git folders that the command has made, such as those of clones and submodules, after its end.

No mount could protect them. What git would run is moved aside, so that the user can still review it.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.sandbox.git import repositories
from dnsproxy.sandbox.git.allowed_keys import listed
from dnsproxy.sandbox.git.config_copy import read_untrusted
from dnsproxy.sandbox.paths import differs_by_process, is_within, quoted, resolved, steps

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from dnsproxy.sandbox.git.allowed_keys import KeyFilter
    from dnsproxy.sandbox.git.program import Git


def hooks_in(folder: Path) -> Iterator[Path]:
    """Yield the files in a folder of hooks that git or husky could run."""
    for each in folder, folder / "_":
        if os.path.islink(each):
            yield each
        elif os.path.isdir(each):
            files = (path for path in sorted(each.iterdir()) if path.is_symlink() or not path.is_dir())
            yield from (path for path in files if path.name != "_" and path.suffix != ".sample")


def fingerprint(hook: Path) -> tuple[str, bytes] | None:
    """Return the name and the content of a hook; None unless it is an ordinary file."""
    try:
        return hook.name, read_untrusted(hook)
    except OSError:
        return None


class NewRepositories:
    """`is_open` tells whether the command could write a path. `known_hooks` are the user's fingerprints."""

    def __init__(
        self,
        git: Git,
        scratch: int,
        key_filter: KeyFilter,
        is_open: Callable[[Path], bool],
        known_hooks: Collection[tuple[str, bytes] | None],
    ) -> None:
        self._git, self._scratch, self._key_filter = git, scratch, key_filter
        self._is_open, self._known_hooks = is_open, known_hooks
        self._shelters: dict[Path, Path] = {}  # by git folder

    def check_way(self, path: Path, named_in: Path | None = None) -> Iterator[str]:
        """Cut the way to a path that we cannot check, since it would lead elsewhere for git."""
        if not differs_by_process(path):
            return
        links = [step for step in steps(path) if os.path.islink(step)]
        for culprit in filter(None, (named_in, *links)):
            if self._was_written(culprit):
                culprit.unlink()
                yield f"removed {quoted(culprit)}: it would lead git through /proc"
                return

    def check_redirection(self, git_folder: Path) -> Iterator[str]:
        """Remove a `commondir`, unless it is that of a linked work tree."""
        path = git_folder / "commondir"
        yield from self.check_way(repositories.named_common_folder(git_folder), named_in=path)
        is_linked = git_folder.parent.name == "worktrees"
        if is_linked and repositories.common_folder(git_folder) == git_folder.parent.parent:
            return
        if self._was_written(path):
            self._move_aside(path, git_folder)
            yield f"removed {quoted(path)}: the command made it, and it would change the configuration of git"

    def check_configuration(self, git_folder: Path, name: str) -> Iterator[str]:
        """Leave only the allowed keys in a file of configuration."""
        path = git_folder / name
        if not self._was_written(path):
            return
        self._replace_copied_link(path)
        try:
            settings = self._git.parse(read_untrusted(path))
        except OSError as error:
            reason, moved = error.strerror or str(error), self._move_aside(path, git_folder)
            yield f"cannot check {quoted(path)}: {reason}. It was moved to {quoted(moved)}"
            return
        # A work tree's own file adds to the settings of an existing repository, so it sets no remotes.
        candidates = settings
        if name != "config":
            core = "core." if self._was_written(git_folder / "config") else "core.sparsecheckout"
            candidates = {key: settings[key] for key in settings if key.startswith((core, "index.", "user."))}
        allowed = self._key_filter.allowed(candidates, git_folder, present=None)
        if refused := [key for key in settings if key not in allowed]:
            moved = self._move_aside(path, git_folder)
            with path.open("xb") as file:
                file.write(self._git.edit(b"", allowed, self._scratch))
            yield f"removed from {quoted(path)}: {listed(refused)}. The command's version is {quoted(moved)}"

    def check_hooks(self, folder: Path, git_folder: Path) -> Iterator[str]:
        """Move aside each hook that is not a copy of one of the user's."""
        yield from self.check_way(folder)
        folder = resolved(folder.parent) / folder.name
        if os.path.islink(folder) and not self._is_open(folder):
            folder = resolved(folder)
        for hook in hooks_in(folder):
            known = fingerprint(hook)
            if self._was_written(hook) and (known is None or known not in self._known_hooks):
                moved = self._move_aside(hook, git_folder)
                yield f"moved the hook {quoted(hook)} to {quoted(moved)}: review it before you put it back"

    def _replace_copied_link(self, path: Path) -> None:
        """Replace our link with its file. `cp -r` takes both along from a protected repository."""
        folder = repositories.folder_of_copy(path)
        copy = folder / path.name
        with suppress(OSError):  # It is no link. Whatever is there afterwards gets checked.
            if path.parent / path.readlink() == copy and not folder.is_symlink() and self._was_written(copy):
                copy.replace(path)
                (folder / repositories.LINK_TO_COPY).unlink()
                folder.rmdir()

    def _was_written(self, path: Path) -> bool:
        return os.path.lexists(path) and self._is_open(path)

    def _move_aside(self, path: Path, git_folder: Path) -> Path:
        """Move a file into a new folder, whose name the command could not foresee."""
        # A work tree may be on another disk than its git folder.
        parent = git_folder if is_within(path, [git_folder]) else path.parent
        if parent not in self._shelters:
            self._shelters[parent] = Path(tempfile.mkdtemp(prefix="untrusted-", dir=parent))
        target = self._shelters[parent] / path.relative_to(parent)
        target.parent.mkdir(parents=True, exist_ok=True)
        return path.rename(target)
