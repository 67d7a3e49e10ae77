"""Lists what the command has written into layers, and so loses at its end. This runs in process 1."""

from __future__ import annotations

import filecmp
import os
import stat
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.sandbox.paths import quoted

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.sandbox.files.caches import Caches
    from dnsproxy.sandbox.files.layers import Layer

_SHOWN: Final = 30  # lines


class Change(Enum):
    """What the command has done to a path."""

    NEW_FOLDER = "new directory"
    NEW_FILE = "new file"
    CHANGED = "changed"
    DELETED = "deleted"


class Discarded:
    """Create it after the last mount, since dnsproxy's own files in the layers do not count."""

    def __init__(self, layers: Sequence[Layer], home: Path | None, caches: Caches) -> None:
        self._layers, self._home, self._caches = layers, home, caches
        self._at_start = {layer: dict(self._entries(layer)) for layer in layers}

    def lines(self) -> list[str]:
        """Return the list for the user, which is empty if nothing but caches and temporary files is lost."""
        rows = sorted(
            (path, change.value, self._advice(layer, path, change))
            for layer in self._layers
            for path, change in self._changes(layer)
            if self._matters(layer, path, change)
        )
        if not rows:
            return []
        width = min(max(len(quoted(path)) for path, _, _ in rows), 50)
        lines = [f"  {change:13}  {quoted(path):{width}}  {advice}" for path, change, advice in rows[:_SHOWN]]
        if len(rows) > _SHOWN:
            lines.append(f"  and {len(rows) - _SHOWN} more")
        return ["thrown away:", *lines]

    def _entries(self, layer: Layer) -> Iterator[tuple[Path, os.stat_result]]:
        """Yield the paths that a layer stores, without those of caches and of other mounts."""
        device, pending = layer.store.stat().st_dev, [layer.folder]
        while pending:
            folder = pending.pop()
            with suppress(OSError), os.scandir(_stored(layer, folder)) as entries:
                for entry in entries:
                    path, status = folder / entry.name, entry.stat(follow_symlinks=False)
                    if status.st_dev != device or (
                        self._caches.has(path) and not self._caches.is_mixed(path)
                    ):
                        continue
                    yield path, status
                    if stat.S_ISDIR(status.st_mode) and not self._is_new_folder(layer, path):
                        pending.append(path)

    def _is_new_folder(self, layer: Layer, path: Path) -> bool:
        """Tell whether a stored folder is reported as a whole, instead of the files in it."""
        original = _original(layer, path)
        return not (self._caches.is_mixed(path) or (original and os.path.isdir(original)))  # noqa: PTH112

    def _changes(self, layer: Layer) -> Iterator[tuple[Path, Change]]:
        at_start, now = self._at_start[layer], dict(self._entries(layer))
        for path in at_start.keys() - now.keys():
            yield path, Change.DELETED
        for path, status in now.items():
            original, former = _original(layer, path), at_start.get(path)
            if stat.S_ISDIR(status.st_mode):
                if self._is_new_folder(layer, path) and _has_files(_stored(layer, path)):
                    yield path, Change.NEW_FOLDER
            elif stat.S_ISCHR(status.st_mode):  # this is how an overlay marks a deletion
                yield path, Change.DELETED
            elif stat.S_ISSOCK(status.st_mode) or (former and former.st_ctime_ns == status.st_ctime_ns):
                continue
            elif original is None or not os.path.lexists(original):
                yield path, Change.CHANGED if former else Change.NEW_FILE
            elif not _is_same(original, _stored(layer, path)):  # opening it for writing makes a copy too
                yield path, Change.CHANGED

    def _matters(self, layer: Layer, path: Path, change: Change) -> bool:
        """Most programs leave files in /tmp. There, only repositories and changes of older files count."""
        if layer.has_hooks:
            return True
        if layer.original is None or (self._home and path.is_relative_to(self._home)):
            return not self._caches.has(path)
        if change is Change.NEW_FOLDER:
            stored = _stored(layer, path)
            with suppress(OSError):
                return any(os.path.lexists(folder / ".git") for folder in (stored, *stored.iterdir()))
        return change is Change.CHANGED

    def _advice(self, layer: Layer, path: Path, change: Change) -> str:
        if layer.has_hooks:
            return "(run husky outside the sandbox to update its hooks)"
        if layer.original is None:
            return f"(in --hide {quoted(layer.folder)})"
        # Naming the folder also lets programs save by renaming. But all of /tmp is too much.
        is_in_home = self._home and self._home in path.parent.parents
        named = path.parent if is_in_home and change is not Change.NEW_FOLDER else path
        option, original = f"--write {quoted(named)}", _original(layer, named)
        return option if original and os.path.lexists(original) else f"create it first, and add {option}"


def _stored(layer: Layer, path: Path) -> Path:
    return layer.store / path.relative_to(layer.folder)


def _original(layer: Layer, path: Path) -> Path | None:
    return layer.original and layer.original / path.relative_to(layer.folder)


def _has_files(folder: Path) -> bool:
    for parent, _, names in os.walk(folder):
        with suppress(OSError):
            if any(not Path(parent, name).is_socket() for name in names):
                return True
    return False


def _is_same(original: Path, stored: Path) -> bool:
    try:
        has_same_mode = original.lstat().st_mode == stored.lstat().st_mode
        return has_same_mode and not stored.is_symlink() and filecmp.cmp(original, stored, shallow=False)
    except OSError:
        return False
