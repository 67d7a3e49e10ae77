"""Makes the mounts for `--write` and `--hide`. This runs in process 1.

The command is in a nested user namespace, so it can neither remove these mounts nor make them writable.
"""

from __future__ import annotations

import errno
import os
import select
import stat
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc, mounts
from dnsproxy.sandbox.files.fileplan import Access
from dnsproxy.sandbox.git.repositories import LINK_TO_COPY, folder_of_copy

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from dnsproxy.sandbox.files.fileplan import FilePlan
    from dnsproxy.sandbox.files.layers import Layers

_UNSUPPORTED: Final = (errno.ENOSYS, errno.ENODEV, errno.EINVAL, errno.EPERM)
_DETACH: Final = 2  # MNT_DETACH
_PERIOD: Final = 1000  # milliseconds between two looks at the mounts, if the kernel reports no change
# Without these, ssh could not check a server, and git could not sign with a key in the agent.
_PUBLIC_SSH_FILES: Final = ("known_hosts", "known_hosts2", "allowed_signers", "*.pub")


def apply(plan: FilePlan, layers: Layers) -> None:
    """Change the view of the file system as planned. DnsproxyError if this kernel cannot."""
    directory, path = Path.cwd(), Path("/")
    try:
        # Whatever must be reached later is opened first, since the mounts above it will cover it.
        writable = {
            path: mounts.clone(path) for path, access in plan.access.items() if access is Access.WRITE
        }
        originals = {
            path: mounts.path_of(os.open(path, libc.O_PATH))
            for path, access in plan.access.items()
            if access in (Access.LAYER, Access.READ, Access.HIDDEN)
        }
        if plan.is_read_only:
            mounts.make_private()  # a disk that is mounted later would be writable
            mounts.make_read_only(Path("/"))
            mounts.make_writable(Path("/proc"))
        for path in sorted(plan.access):  # a folder comes before all that is below it
            match plan.access[path]:
                case Access.LAYER:
                    layers.cover(path, originals[path])
                case Access.READ:
                    mounts.bind(originals[path], path)
                case Access.WRITE:
                    mounts.make_place(path, is_folder=stat.S_ISDIR(os.fstat(writable[path]).st_mode))
                    mounts.attach(writable[path], path)
                case Access.HIDDEN:
                    _hide(path, originals[path], layers)
                case access if os.path.lexists(path):  # it may be in a hidden folder
                    _pin(path, access)
        for path in plan.copied:
            _mount_copy(path)
        for path in plan.generated_hooks:
            layers.copy_hooks(path)
    except OSError as error:
        remedy = "\n--write needs Linux 5.12 with overlayfs." if error.errno in _UNSUPPORTED else ""
        raise DnsproxyError(f"cannot protect the files at {path}: {error.strerror}{remedy}") from None
    try:
        os.chdir(directory)  # or relative paths would lead around the new mounts
    except OSError as error:
        raise DnsproxyError(f"cannot enter the working directory {directory}: {error.strerror}") from None


def close_hidden_folders(plan: FilePlan, layers: Layers) -> None:
    """Make writes to hidden folders fail, apart from those to caches. Call it after all other mounts."""
    for folder, store, original, _ in layers.mounted:
        if original is not None or plan.caches.has(folder):
            continue
        for cache in plan.caches.folders:
            if folder in cache.parents and not cache.exists():
                cache.mkdir(parents=True)
                mounts.tmpfs(cache, 0o700)
        mounts.make_only_read_only(store)


def keep(paths: Mapping[Path, Access], copied: Collection[Path], layers: Layers) -> NoReturn:
    """Protect or hide paths again whenever a program outside has replaced them, as editors and git do.

    The kernel removes a mount together with the file below it.
    """
    changes = select.poll()
    changes.register(os.open("/proc/self/mountinfo", os.O_RDONLY), select.POLLPRI)
    while True:
        places = {mount.place for mount in mounts.table()}
        for path in sorted(paths.keys() - places):
            with suppress(OSError):  # it is missing at the moment
                _cover_again(path, paths[path])
                if path in copied:
                    _lead_to_copy(path)
        if not changes.poll(_PERIOD):
            layers.refresh()
            changes.poll(0)  # a remount counts as a change


def _cover_again(path: Path, access: Access) -> None:
    if os.path.realpath(path.parent) != str(path.parent):  # the mount would be made in another place
        return
    if access is not Access.HIDDEN:
        _pin(path, access)
    elif stat.S_ISDIR(path.lstat().st_mode):
        mounts.tmpfs(path, 0o700)
    else:
        mounts.attach(mounts.clone(Path(os.devnull)), path)


def _pin(path: Path, access: Access) -> None:
    mounts.attach(mounts.clone(path), path)
    if path.is_symlink():
        # bubblewrap remounts each mount that lacks these flags by its path, which fails for a link.
        mounts.restrict(path)
    elif access is Access.PROTECTED:
        mounts.make_read_only(path)


def _mount_copy(path: Path) -> None:
    """Cover a protected file with a link to a copy. git/config_copy.py has the reason."""
    folder = folder_of_copy(path)
    mounts.tmpfs(folder, 0o700)
    (folder / path.name).write_bytes(path.read_bytes())
    (folder / LINK_TO_COPY).symlink_to(f"{folder.name}/{path.name}")
    _pin(folder / LINK_TO_COPY, Access.PROTECTED)
    _lead_to_copy(path)


def _lead_to_copy(path: Path) -> None:
    mounts.attach(mounts.clone(folder_of_copy(path) / LINK_TO_COPY), path)


def _hide(path: Path, original: Path, layers: Layers) -> None:
    if not os.path.lexists(path):  # it is in a hidden folder
        return
    if not original.is_dir():
        mounts.attach(_empty_file(), path)
        mounts.make_read_only(path)
        return
    layers.hide(path)
    if path.name == ".ssh":
        _copy_public_files(original, path)


def _copy_public_files(original: Path, hidden: Path) -> None:
    for pattern in _PUBLIC_SSH_FILES:
        for source in original.glob(pattern):
            with suppress(OSError):
                if source.is_file() and b"PRIVATE KEY" not in (content := source.read_bytes()):
                    (hidden / source.name).write_bytes(content)


def _empty_file() -> int:
    """Return a mount of an empty file."""
    with _temporary_folder() as folder:
        (folder / "empty").touch()
        return mounts.clone(folder / "empty")


def private_folder() -> int:
    """Return the descriptor of a new folder in memory, to which no path leads."""
    with _temporary_folder() as folder:
        return os.open(folder, libc.O_PATH)


@contextmanager
def _temporary_folder() -> Iterator[Path]:
    """Yield an empty folder. It covers another just for that moment."""
    folder = Path("/dev")
    mounts.tmpfs(folder, 0o700)
    try:
        yield folder
    finally:
        libc.call("umount2", folder, _DETACH)
