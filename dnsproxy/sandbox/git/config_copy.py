"""The copy of a configuration file that the command edits, and the way of its changes into the real file.

Git saves by renaming, which a mount point forbids. But it follows a link first. So the real file is covered
by a link to a copy in a folder beside it, which exists only in memory.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import libc, mounts
from dnsproxy.sandbox.git.allowed_keys import listed
from dnsproxy.sandbox.git.program import GitError, difference
from dnsproxy.sandbox.git.repositories import folder_of_copy, user_configuration
from dnsproxy.sandbox.paths import quoted

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.sandbox.git.allowed_keys import KeyFilter
    from dnsproxy.sandbox.git.program import Git, Settings

_LARGEST: Final = 1 << 20  # bytes
_LOCK_ATTEMPTS, _LOCK_PAUSE = 300, 0.05  # many runs may end at once


def read_untrusted(path: Path) -> bytes:
    """Return a file that the command has written. It may have left a link or a pipe instead."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_size > _LARGEST:
            raise GitError("it is not a configuration file")
        return os.read(descriptor, _LARGEST)
    finally:
        os.close(descriptor)


class ConfigCopy:
    """Create it before the command starts. `root` is its root folder, and `scratch` a folder for git."""

    def __init__(self, path: Path, git: Git, root: Path, scratch: int) -> None:
        self.path, self._git, self._scratch = path, git, scratch
        # The descriptor outlives the mounts of the sandbox.
        folder = os.open(root / folder_of_copy(path).relative_to("/"), libc.O_PATH)
        self._copy = mounts.path_of(folder) / path.name
        self._base = self._copy.read_bytes()  # the real file that the command's changes refer to

    def follow(self) -> None:
        """Take over what has changed in the real file, and keep the command's changes. OSError on failure."""
        real = self.path.read_bytes()
        if real == self._base:
            return
        text = read_untrusted(self._copy)
        merged = self._git.edit(real, self._without_outdated(self._changes(text), real), self._scratch)
        # The command's git fails if it meets the lock, so the slow work is done before.
        with _locked(self._copy, attempts=1) as lock:
            if read_untrusted(self._copy) == text:
                os.write(lock, merged)
                _lock_of(self._copy).replace(self._copy)
                self._base = real

    def save(self, key_filter: KeyFilter) -> Iterator[str]:
        """Write the safe changes to the real file, and yield a line about the others. OSError on failure."""
        if not os.path.lexists(self._copy):  # The command has tried to remove the repository.
            return
        changes = self._changes(read_untrusted(self._copy))
        if changes.get("core.repositoryformatversion") == ("0",):
            # Git lowers it when it removes the last extension. Version 1 works without one too.
            del changes["core.repositoryformatversion"]
        if not changes:
            return
        with _locked(self.path, attempts=_LOCK_ATTEMPTS):
            real = self.path.read_bytes()
            changes = self._without_outdated(changes, real)
            allowed = key_filter.allowed(changes, self.path.parent, self._in_force())
            if allowed:
                _overwrite(self.path, self._git.edit(real, allowed, self._scratch))
        if refused := [key for key in changes if key not in allowed]:
            yield f"not saved in {quoted(self.path)}: {listed(refused)}. Change these outside the sandbox"
        if "core.worktree" in refused and not changes["core.worktree"]:
            yield (
                f"the submodule {quoted(self.path.parent.name)} is protected, so git could not remove it. "
                "Repeat that command outside the sandbox, with --force, which discards uncommitted changes"
            )
        for key in refused:
            if key.startswith("remote.") and key.endswith(".url") and not changes[key]:
                name = quoted(key.removeprefix("remote.").removesuffix(".url"))
                yield (
                    f"the remote {name} is only partly removed or renamed. To finish:\n"
                    f"  git --git-dir={quoted(self.path.parent)} remote remove {name}"
                )

    def _changes(self, text: bytes) -> Settings:
        if text == self._base:
            return {}
        return difference(self._git.parse(self._base), self._git.parse(text))

    def _without_outdated(self, changes: Settings, real: bytes) -> Settings:
        """Leave out the keys that have just been changed outside, since the later change wins."""
        newer = self._changes(real)
        return {key: values for key, values in changes.items() if key not in newer}

    def _in_force(self) -> Settings:
        settings: Settings = {}
        for path in (*user_configuration(), self.path.with_name("config"), self.path):
            if os.access(path, os.R_OK) and path.is_file():
                settings |= self._git.read_with_includes(path)
        return settings


def _lock_of(path: Path) -> Path:
    return Path(f"{path}.lock")


@contextmanager
def _locked(path: Path, attempts: int) -> Iterator[int]:
    """Hold git's lock on a file, and yield its descriptor."""
    lock = _lock_of(path)
    for _ in range(attempts):
        try:
            descriptor = os.open(lock, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            break
        except FileExistsError:
            time.sleep(_LOCK_PAUSE)
    else:
        raise GitError(f"{lock.name} exists; if no git is running, remove it")
    try:
        yield descriptor
    finally:
        with suppress(FileNotFoundError):  # it has been renamed
            if os.path.samestat(lock.lstat(), os.fstat(descriptor)):
                lock.unlink()
        os.close(descriptor)


def _overwrite(path: Path, text: bytes) -> None:
    """Write in place. A new file would be open for a moment to the commands of other sandboxes."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
        size = os.fstat(file.fileno()).st_size
        # The file grows first, so that a full disk leaves its settings as they were.
        file.seek(size)
        file.write(b"\n" * (len(text) - size))
        file.seek(0)
        file.write(text.ljust(size, b"\n"))
        file.truncate(len(text))
