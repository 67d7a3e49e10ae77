"""The folders in the home directory that package managers must be able to write, and can fill again."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.sandbox.paths import is_within, resolved

if TYPE_CHECKING:
    from collections.abc import Iterator

# Each with the programs that would create it. `.cache` is for all others.
_FOLDERS: Final = {
    ".cache": (),
    ".bun/install/cache": ("bun",),
    ".cargo": ("cargo",),
    ".gradle": ("gradle", "java"),
    ".local/share/pnpm/store": ("pnpm",),
    ".local/share/uv/python": ("uv",),
    ".local/share/uv/tools": ("uv",),
    ".m2": ("mvn", "java"),
    ".npm": ("npm",),
    ".nuget/packages": ("dotnet",),
    ".yarn/berry": ("yarn",),
    "go/pkg": ("go",),
}
# These are never created, because pipx chooses its home by which folder exists.
_IF_PRESENT: Final = (".local/pipx", ".local/share/pipx", ".local/state/pipx")
# A version manager writes its small launchers again after each installation, and fails if it cannot. Usually
# they are on PATH, which shows those of any such program. These also work without that, as in `pyenv exec`.
_SHIMS: Final = (".asdf/shims", ".pyenv/shims", ".rbenv/shims")
# These are in such a folder, but nothing would bring them back.
_EXCEPTIONS: Final = (
    ".cargo/bin",
    ".cargo/config.toml",
    ".cargo/credentials.toml",
    ".gradle/gradle.properties",
    ".local/pipx/venvs",
    ".local/share/pipx/venvs",
    ".m2/settings.xml",
)
# Even `uvx` takes a lock in these. What is installed beside uv's own hidden files is no cache.
_INSTALLATIONS: Final = (".local/share/uv/python", ".local/share/uv/tools")
# The variables with which users move these folders.
_VARIABLES: Final = {
    "ASDF_DATA_DIR": ".asdf",
    "CARGO_HOME": ".cargo",
    "GOPATH": "go",
    "GRADLE_USER_HOME": ".gradle",
    "NPM_CONFIG_CACHE": ".npm",
    "npm_config_cache": ".npm",
    "PIPX_HOME": ".local/pipx",
    "PYENV_ROOT": ".pyenv",
    "RBENV_ROOT": ".rbenv",
    "UV_PYTHON_INSTALL_DIR": ".local/share/uv/python",
    "UV_TOOL_DIR": ".local/share/uv/tools",
    "XDG_DATA_HOME": ".local/share",
    "XDG_STATE_HOME": ".local/state",
}


def folder_in_variable(name: str) -> Path | None:
    """Return the resolved folder that an environment variable names, unless it is of no use."""
    text = os.environ.get(name, "")
    if not (text.startswith("/") and os.access(f"{text}/", os.X_OK)):
        return None
    folder = Path(text).resolve()
    return None if folder == Path("/") else folder


def _places(home: Path, *names: str) -> Iterator[Path]:
    """Yield the usual places of some paths in the home directory, and those to which variables move them."""
    for name in map(Path, names):
        yield resolved(home / name)
        for variable, usual in _VARIABLES.items():
            if name.is_relative_to(usual) and (moved := folder_in_variable(variable)):
                yield resolved(moved / name.relative_to(usual))


def _shims_on_path() -> Iterator[Path]:
    for folder in map(Path, os.get_exec_path()):
        if folder.name == "shims" and folder.is_absolute() and os.access(f"{folder}/", os.X_OK):
            yield resolved(folder)


class Caches:
    """The resolved `folders` of the user's caches. Some may not exist."""

    def __init__(self, home: Path | None) -> None:
        self._programs: dict[Path, tuple[str, ...]] = {}
        self._exceptions: list[Path] = []
        self._installations: list[Path] = []
        if home:
            for name, programs in _FOLDERS.items():
                self._programs |= dict.fromkeys(_places(home, name), programs)
            self._programs |= dict.fromkeys(filter(os.path.isdir, _places(home, *_IF_PRESENT, *_SHIMS)), ())
            self._exceptions += _places(home, *_EXCEPTIONS)
            self._installations += _places(home, *_INSTALLATIONS)
        self._programs |= dict.fromkeys(_shims_on_path(), ())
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
        for folder in self._installations:
            if folder in path.parents:
                return path.relative_to(folder).parts[0].startswith(".")
        return is_within(path, self.folders) and not is_within(path, self._exceptions)

    def is_mixed(self, folder: Path) -> bool:
        """Tell whether a folder can have both parts of a cache and other files."""
        if folder in self._installations:
            return True
        return any(folder in path.parents for path in (*self.folders, *self._exceptions))
