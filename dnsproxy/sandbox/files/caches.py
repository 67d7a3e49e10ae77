"""The folders in the home directory that package managers must be able to write, and can fill again."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.sandbox.paths import is_within

if TYPE_CHECKING:
    from collections.abc import Iterator

# Each with the programs that would create it. `.cache` is for all others.
_FOLDERS: Final = {
    ".cache": (),
    ".bun/install/cache": ("bun",),
    ".cargo": ("cargo",),
    ".gradle": ("gradle", "java"),
    ".local/share/pnpm/store": ("pnpm",),
    ".m2": ("mvn", "java"),
    ".npm": ("npm",),
    ".nuget/packages": ("dotnet",),
    ".yarn/berry": ("yarn",),
    "go/pkg": ("go",),
}
# These are in such a folder, but nothing would bring them back.
_EXCEPTIONS: Final = (
    ".cargo/bin",
    ".cargo/config.toml",
    ".cargo/credentials.toml",
    ".gradle/gradle.properties",
    ".m2/settings.xml",
)


def folder_in_variable(name: str) -> Path | None:
    """Return the resolved folder that an environment variable names, unless it is of no use."""
    text = os.environ.get(name, "")
    if not (text.startswith("/") and os.access(f"{text}/", os.X_OK)):
        return None
    folder = Path(text).resolve()
    return None if folder == Path("/") else folder


class Caches:
    """The resolved `folders` of the user's caches. Some may not exist."""

    def __init__(self, home: Path | None) -> None:
        self._programs: dict[Path, tuple[str, ...]] = {}
        self._exceptions: list[Path] = []
        if home:
            self._programs = {Path(os.path.realpath(home / name)): used for name, used in _FOLDERS.items()}
            self._exceptions = [home / name for name in _EXCEPTIONS]
        if chosen := folder_in_variable("XDG_CACHE_HOME"):
            self._programs[chosen] = ()
        self.folders = list(self._programs)

    def create(self) -> Iterator[Path]:
        """Yield the folders that exist. A mount needs a place, so installed programs get theirs now."""
        for folder, programs in self._programs.items():
            if not os.access(folder, os.F_OK) and (not programs or any(map(shutil.which, programs))):
                with suppress(OSError):
                    folder.mkdir(0o700, parents=True)
            if os.access(f"{folder}/", os.X_OK):
                yield folder

    def has(self, path: Path) -> bool:
        """Tell whether a path belongs to a cache."""
        return is_within(path, self.folders) and not is_within(path, self._exceptions)

    def is_mixed(self, folder: Path) -> bool:
        """Tell whether a folder can have both parts of a cache and other files."""
        return any(folder in path.parents for path in (*self.folders, *self._exceptions))
