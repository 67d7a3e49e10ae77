"""Folders whose changes are kept in memory and end with the command. This runs in process 1."""

from __future__ import annotations

import itertools
import os
import stat
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import libc, mounts

if TYPE_CHECKING:
    from pathlib import Path

_LARGEST_COPY: Final = 64 * 1024  # bytes of a file that is copied into a layer instead of staying read-only
_REMOUNT: Final = 0x20  # MS_REMOUNT


class Layer(NamedTuple):
    """`store` has all that is written to `folder`. `original` is the covered folder; None if it is hidden."""

    folder: Path
    store: Path
    original: Path | None
    has_hooks: bool = False


class Layers:
    """Mounts layers, and lists them in `mounted`. Create it before the first change of the mounts."""

    def __init__(self, home: Path | None) -> None:
        self.mounted: list[Layer] = []
        self._home = home
        self._places = [mount.place for mount in mounts.table()]
        self._overlays_in_home: list[Path] = []
        self._numbers = itertools.count()

    def cover(self, folder: Path, original: Path) -> None:
        """Cover a folder with one that has the same content."""
        self._cover(folder, original, storage=_open_tmpfs(folder, 0o700))

    def copy_hooks(self, folder: Path) -> None:
        """Cover a small folder with a copy. Unlike an overlay, that works for the files of any group."""
        if not os.access(f"{folder}/", os.R_OK | os.X_OK):  # it may be in a hidden folder
            return
        original = mounts.path_of(os.open(folder, libc.O_PATH))
        storage = _open_tmpfs(folder, 0o700)
        self.mounted.append(Layer(folder, _open_tmpfs(folder, 0o755), original, has_hooks=True))
        self._copy_entries(original, folder, storage)

    def hide(self, folder: Path) -> None:
        """Cover a folder with an empty one."""
        self.mounted.append(Layer(folder, _open_tmpfs(folder, 0o700), None))

    def refresh(self) -> None:
        """Show the files that were created or replaced outside, such as a renewed login.

        An overlay remembers each file that was looked up in it, until it is remounted.
        """
        for overlay in self._overlays_in_home:
            with suppress(OSError):
                libc.call("mount", None, overlay, None, _REMOUNT, None)

    def _cover(self, folder: Path, original: Path, storage: Path) -> None:
        mode = stat.S_IMODE(original.stat().st_mode)
        if any(folder in place.parents for place in self._places):
            # In a user namespace, the kernel refuses an overlay on a folder with mounts in it. So each entry
            # gets its own.
            self.mounted.append(Layer(folder, _open_tmpfs(folder, mode), original))
            self._copy_entries(original, folder, storage)
            return
        number = next(self._numbers)
        upper, work = storage / f"upper{number}", storage / f"work{number}"
        upper.mkdir()
        upper.chmod(mode)
        work.mkdir()
        lower = os.open(original, libc.O_PATH)  # the path of a descriptor needs no escaping
        options = f"lowerdir={mounts.path_of(lower)},upperdir={upper},workdir={work},userxattr"
        libc.call("mount", "overlay", folder, "overlay", 0, options)
        os.close(lower)
        self.mounted.append(Layer(folder, upper, original))
        if self._home and folder.is_relative_to(self._home):
            self._overlays_in_home.append(mounts.path_of(os.open(folder, libc.O_PATH)))

    def _copy_entries(self, original: Path, folder: Path, storage: Path) -> None:
        for source in original.iterdir():
            with suppress(FileNotFoundError, PermissionError):
                self._copy_entry(source, folder / source.name, storage)

    def _copy_entry(self, source: Path, target: Path, storage: Path) -> None:
        status = source.lstat()
        if stat.S_ISLNK(status.st_mode):
            target.symlink_to(source.readlink())
        elif stat.S_ISDIR(status.st_mode):
            target.mkdir()
            if target in self._places or not os.access(source, os.R_OK | os.X_OK):
                mounts.bind(source, target)
            else:
                self._cover(target, source, storage)
        elif stat.S_ISREG(status.st_mode):
            target.touch()
            target.chmod(stat.S_IMODE(status.st_mode) | stat.S_IWUSR)
            if status.st_size <= _LARGEST_COPY and os.access(source, os.R_OK):
                target.write_bytes(source.read_bytes())
            else:
                mounts.bind(source, target)


def _open_tmpfs(folder: Path, mode: int) -> Path:
    """Mount an empty folder, and return a path to it that later mounts do not cover."""
    mounts.tmpfs(folder, mode)
    return mounts.path_of(os.open(folder, libc.O_PATH))
