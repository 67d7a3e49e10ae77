"""Runs git outside the sandbox, to read and write its formats. Nothing that it reads may make it run more."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.linux import mounts
from dnsproxy.sandbox.paths import is_within, steps

if TYPE_CHECKING:
    from collections.abc import Sequence

# The values of each key, such as `branch.main.remote`. In a set of changes, a removed key has none.
Settings: TypeAlias = dict[str, tuple[str, ...]]

GITLINK: Final = "160000"  # the mode of a submodule in the index
_PATIENCE: Final = 60.0  # seconds
_ENVIRONMENT: Final = {
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_DIR": os.devnull,  # or it would look for a repository
    "GIT_ALLOW_PROTOCOL": "none",  # a partial clone would fetch missing objects
    "LC_ALL": "C",
}


class GitError(OSError):
    """Git is missing, or has failed."""


class Git:
    """The first git on the PATH that the command cannot replace."""

    def __init__(self, writable: Sequence[Path]) -> None:
        searched = (Path(text) for text in (*os.get_exec_path(), "/usr/bin") if text.startswith("/"))
        self._folders = [folder for folder in searched if _is_out_of_reach(folder / "git", writable)]
        programs = (folder / "git" for folder in self._folders)
        self.program = next((path for path in programs if os.access(path, os.X_OK) and path.is_file()), None)

    def parse(self, text: bytes) -> Settings:
        """Return the settings in the text of a configuration file, without those of included files."""
        return _settings(self._run("config", "--file", "-", "--no-includes", "--list", "-z", stdin=text))

    def read_with_includes(self, path: Path) -> Settings:
        """Return the settings of a file that the command cannot change."""
        return _settings(self._run("config", "--file", str(path), "--includes", "--list", "-z"))

    def edit(self, text: bytes, changes: Settings, scratch: int) -> bytes:
        """Return the text of a configuration file with changes. `scratch` is a folder that only we have."""
        path, present = mounts.path_of(scratch) / "config", self.parse(text)
        path.write_bytes(text)
        for key, values in changes.items():
            if key in present:
                self._run("config", "--file", str(path), "--unset-all", "--", key, folder=scratch)
            for value in values:
                self._run("config", "--file", str(path), "--add", "--", key, value, folder=scratch)
        return path.read_bytes()

    def index(self, git_folder: Path, top: Path) -> dict[str, tuple[str, str]]:
        """Return the mode and the object of each path in the index of a work tree."""
        if not (git_folder / "index").is_file():
            return {}
        entries: dict[str, tuple[str, str]] = {}
        for line in self.read(git_folder, top, "ls-files", "--stage", "-z").split("\0")[:-1]:
            fields, _, name = line.partition("\t")
            mode, object_name, _ = fields.split()
            if entries.get(name, ("",))[0] != GITLINK:  # a conflict has several entries
                entries[name] = mode, object_name
        return entries

    def read(self, git_folder: Path, top: Path, *arguments: str) -> str:
        """Run a command that reads only the index, refs and objects, and so starts no filter."""
        options = f"--git-dir={git_folder}", f"--work-tree={top}"
        no_programs = "-c", "core.fsmonitor=", "-c", f"core.hooksPath={os.devnull}"
        return self._run(*options, *no_programs, *arguments)

    def _run(self, *arguments: str, stdin: bytes = b"", folder: int | None = None) -> str:
        if self.program is None:
            raise GitError("git is not installed outside the writable directories")
        environment = {"PATH": os.pathsep.join(map(str, self._folders)), "HOME": os.environ.get("HOME", "/")}
        try:
            done = subprocess.run(
                [self.program, *arguments],
                input=stdin,
                capture_output=True,
                cwd="/",
                env=environment | _ENVIRONMENT,
                pass_fds=() if folder is None else (folder,),
                timeout=_PATIENCE,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise GitError(f"git did not finish within {_PATIENCE:g} s") from None
        if done.returncode:  # its own message could quote a secret
            raise GitError("git cannot read it")
        return os.fsdecode(done.stdout)


def difference(old: Settings, new: Settings) -> Settings:
    """Return the changes that lead from some settings to others."""
    return {key: new.get(key, ()) for key in old | new if old.get(key) != new.get(key)}


def _is_out_of_reach(path: Path, writable: Sequence[Path]) -> bool:
    return not any(is_within(step, writable) for step in steps(path))


def _settings(listing: str) -> Settings:
    settings: Settings = {}
    for entry in listing.split("\0")[:-1]:
        key, has_value, value = entry.partition("\n")
        settings[key] = (*settings.get(key, ()), value if has_value else "true")
    return settings
