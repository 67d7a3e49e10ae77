"""Mounts of the calling process's namespace. Every function raises OSError."""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import Final, NamedTuple

from dnsproxy.linux import libc

# By number, because glibc has functions only from 2.36 on.
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
# linux/mount.h and linux/fcntl.h
_RECURSIVE_BIND: Final = 0x5000
_OPEN_TREE_CLONE, _FROM_DESCRIPTOR, _READ_ONLY = 1, 4, 1
_NOSUID, _NODEV = 2, 4
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _AT_RECURSIVE = -100, 0x100, 0x8000


class Mount(NamedTuple):
    """A place where something is mounted. A bind mount shows only a part of its file system."""

    place: Path
    is_whole: bool


def table() -> list[Mount]:
    """Return all mounts, without touching any of them."""
    mounts = []
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        root, escaped = line.split()[3:5]
        place = os.fsdecode(escaped.decode("unicode_escape").encode("latin-1"))
        mounts.append(Mount(Path(place), root == b"/"))
    return mounts


def path_of(descriptor: int) -> Path:
    """Return a path to what a descriptor has open. It works also after something was mounted over that."""
    return Path(f"/proc/self/fd/{descriptor}")


def make_place(path: Path, *, is_folder: bool) -> None:
    """Create an empty folder or file to mount something on, unless the path exists."""
    if path.exists():
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    if is_folder:
        path.mkdir()
    else:
        path.touch()


def bind(source: Path, target: Path) -> None:
    """Show a file or a folder, with all mounts below it, in another place too."""
    libc.call("mount", source, target, None, _RECURSIVE_BIND, None)


def tmpfs(folder: Path, mode: int) -> None:
    """Cover a folder with an empty one that exists only in memory."""
    libc.call("mount", "tmpfs", folder, "tmpfs", 0, f"mode={mode:o}")


def clone(path: Path) -> int:
    """Return the descriptor of a copy of the mounts at a path, for `attach`. A link is not followed."""
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC | _AT_RECURSIVE | _AT_SYMLINK_NOFOLLOW
    return libc.call("syscall", _OPEN_TREE, _AT_FDCWD, path, flags)


def attach(copy: int, path: Path) -> None:
    """Mount a copy from `clone`, and close its descriptor."""
    try:
        libc.call("syscall", _MOVE_MOUNT, copy, "", _AT_FDCWD, path, _FROM_DESCRIPTOR)
    finally:
        os.close(copy)


def make_read_only(place: Path) -> None:
    """Make a mount and all mounts below it read-only. This needs Linux 5.12."""
    _set_attributes(place, _AT_RECURSIVE, struct.pack("4Q", _READ_ONLY, 0, 0, 0))


def restrict(place: Path) -> None:
    """Give one mount the flags ro, nosuid and nodev."""
    _set_attributes(place, 0, struct.pack("4Q", _READ_ONLY | _NOSUID | _NODEV, 0, 0, 0))


def make_only_read_only(place: Path) -> None:
    """Make one mount read-only, without those below it. `place` may be the path of a descriptor."""
    attributes = struct.pack("4Q", _READ_ONLY, 0, 0, 0)
    libc.call("syscall", _MOUNT_SETATTR, _AT_FDCWD, place, 0, attributes, len(attributes))


def make_writable(place: Path) -> None:
    """Undo `make_read_only` for one mount."""
    _set_attributes(place, 0, struct.pack("4Q", 0, _READ_ONLY, 0, 0))


def make_private() -> None:
    """Keep later mounts of other namespaces out of this one."""
    libc.call("mount", None, "/", None, 0x44000, None)  # MS_PRIVATE | MS_REC


def _set_attributes(place: Path, flags: int, attributes: bytes) -> None:
    flags |= _AT_SYMLINK_NOFOLLOW
    libc.call("syscall", _MOUNT_SETATTR, _AT_FDCWD, place, flags, attributes, len(attributes))
