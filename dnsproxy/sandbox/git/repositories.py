"""Finds the parts of git repositories that make git run programs: hooks and configuration."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.sandbox.paths import differs_by_process, is_closed, resolved

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

LINK_TO_COPY: Final = ".link"  # in `folder_of_copy`; it is mounted over the real file
_SECTION: Final = re.compile(r"\s*\[(\w+)[^]]*\]")
_SETTING: Final = re.compile(r'\s*(\w+)\s*=\s*"?([^"#;\0]*[^"#;\s\0])')
_HEAD: Final = re.compile(r"ref: refs/|[0-9a-f]{40}")
_LARGEST: Final = 1 << 24  # bytes that are read of a file
_INCLUDES: Final = ("include.path", "includeif.path")
_OWN_ENTRIES: Final = ("HEAD", "branches", "config", "description", "hooks", "info", "objects", "refs")
_MOST_FILES: Final = 100  # of configuration, which may include each other
_DEPTH: Final = 2  # levels of folders in which a writable folder is searched for repositories
_MOST_FOLDERS: Final = 20_000  # that are searched for new repositories, in a fraction of a second
_CLOCK_STEP: Final = 0.02  # seconds by which the times of files lag behind the clock


class Repository(NamedTuple):
    """A work tree, and the folder that has its objects and configuration. Both may be the same.

    A linked work tree has its index in an `own_folder`. For all others, that is the git folder.
    """

    top: Path
    git_folder: Path
    own_folder: Path

    def files(self) -> Iterator[Path]:
        """Yield the other files that must not change, apart from `configuration`. Some may not exist."""
        if (self.top / ".git").is_file():
            yield self.top / ".git"
        for folder in self.git_folders():
            yield from (folder / name for name in ("config.worktree", "commondir"))

    def configuration(self) -> list[Path]:
        """Return its files of configuration, and those that they include. Some may not exist."""
        folders = self.git_folders()
        own = [folder / "config" for folder in folders if not _read(folder / "commondir")]
        return _with_includes(own) + included_by([folder / "config.worktree" for folder in folders])

    def hook_folders(self) -> Iterator[Path]:
        """Yield the folders in which git looks for hooks. Some may not exist."""
        yield from (folder / "hooks" for folder in self.git_folders() if not _read(folder / "commondir"))
        yield from self.configured_hook_folders()
        yield from filter(os.path.lexists, self.receiving_hook_folders())  # new ones are checked at the end

    def configured_hook_folders(self) -> Iterator[Path]:
        """Yield the folders that `core.hooksPath` names."""
        return (self.top / path for path in self._hook_paths())

    def receiving_hook_folders(self) -> Iterator[Path]:
        """Yield where a relative `core.hooksPath` leads for a push into it, which runs in the git folder."""
        for path in self._hook_paths():
            # Other values would name the git folder itself, or ordinary files of the project.
            if path.parts and not path.is_absolute() and ".." not in path.parts:
                yield self.own_folder / path

    def _hook_paths(self) -> Iterator[Path]:
        own = self.git_folder / "config", self.own_folder / "config.worktree"
        for path in _with_includes([*user_configuration(), *own]):
            for key, value in _settings(path):
                if key == "core.hookspath":
                    hooks = Path(value)
                    yield hooks.parent if hooks.name == "_" else hooks  # husky's scripts are beside that

    def git_folders(self) -> list[Path]:
        """Return its own folder, those of its submodules and linked work trees, and all that these name."""
        found: dict[Path, None] = {}
        pending = [self.git_folder, self.own_folder]
        if _is_git_folder(self.top):  # git takes that instead, if `.git` is damaged
            pending.append(self.top)
        for folder in pending:
            if folder not in found:
                found[folder] = None
                pending.append(common_folder(folder))
                pending += (
                    path for path in _nested(folder) if not os.path.islink(path) and _is_git_folder(path)
                )
        return list(found)

    def linked_work_trees(self) -> dict[Path, Path]:
        """Return the place of each linked work tree, by its own folder. Some may not exist."""
        places = {}
        for folder in _subfolders(self.git_folder / "worktrees"):
            if named := _read_path(folder / "gitdir"):
                places[folder] = (folder / named).parent
        return places


def folder_of_copy(path: Path) -> Path:
    """Return the folder on which the copy of a configuration file is mounted. Outside, it is empty."""
    return path.with_name(f"{path.name}.dnsproxy")


def around(path: Path) -> Repository | None:
    """Return the repository that a folder belongs to."""
    return next(filter(None, map(at, (path, *path.parents))), None)


def inside(folder: Path, depth: int = _DEPTH) -> Iterator[Repository]:
    """Yield the repositories at a folder, and in the first levels below it."""
    if repository := at(folder):
        yield repository
    for child in _subfolders(folder) if depth else ():
        if child.name not in (".git", "node_modules"):
            yield from inside(child, depth - 1)


def made_since(folder: Path, time: float, is_open: Callable[[Path], bool]) -> Iterator[Repository]:
    """Yield the repositories below a folder that are newer than a time. The nearest folders are searched.

    `is_open` tells whether the command could write a path.
    """
    pending = [folder]
    for each in islice(pending, _MOST_FOLDERS):
        pending += (child for child in _subfolders(each) if child.name != ".git")
        if os.path.lexists(f"{each}/.git") or os.path.lexists(f"{each}/HEAD"):
            repository = at(each)
            if repository and _is_new(repository, time, is_open):
                yield repository


def _is_new(repository: Repository, time: float, is_open: Callable[[Path], bool]) -> bool:
    marker = repository.top / ".git"
    if _is_newer(repository.git_folder, time):
        return True
    # The check of a new work tree includes its repository. An older, open one would lose the user's settings.
    if repository.own_folder != marker and is_open(repository.git_folder / "config"):
        return False
    return _is_newer(marker, time)


def _is_newer(path: Path, time: float) -> bool:
    """Tell whether a file, or every entry of a git folder, has changed since a time."""
    with suppress(OSError):
        if path.is_symlink() or not path.is_dir():
            entries = [path]
        else:  # A bare repository can be made in a folder that has other files.
            entries = [entry for entry in path.iterdir() if path.name == ".git" or entry.name in _OWN_ENTRIES]
        return all(entry.lstat().st_ctime >= time - _CLOCK_STEP for entry in entries)
    return False


def closed_folders(folder: Path, depth: int = _DEPTH + 1) -> Iterator[Path]:
    """Yield the folders that `inside` cannot look into, although this user could open them with chmod."""
    if is_closed(folder):
        yield folder
    for child in _subfolders(folder) if depth and folder.name != "node_modules" else ():
        if depth > 1 or child.name == ".git":
            yield from closed_folders(child, depth - 1)


def user_configuration() -> list[Path]:
    """Return the files of configuration that count for all of the user's repositories. Some may not exist."""
    home = os.environ.get("HOME", "/")
    files = [
        Path("/etc/gitconfig"),
        Path(home, ".gitconfig"),
        Path(os.environ.get("XDG_CONFIG_HOME") or f"{home}/.config", "git/config"),
    ]
    if program := shutil.which("git"):  # A git outside /usr has the system's file in its own prefix.
        files.append(Path(program).absolute().parent.parent / "etc/gitconfig")
    # These replace the usual files, but perhaps not in the shell in which the user runs git next.
    for variable in "GIT_CONFIG_SYSTEM", "GIT_CONFIG_GLOBAL":
        if named := os.environ.get(variable):
            files.append(Path(named).absolute())  # noqa: PERF401
    return files


def included_by(files: list[Path]) -> list[Path]:
    """Return the files that some files of configuration include, also indirectly. Some may not exist."""
    return _with_includes(files)[len(files) :]


def _with_includes(files: list[Path]) -> list[Path]:
    found = list(files)
    for path in found:
        if len(found) < len(files) + _MOST_FILES:
            found += (path.parent / value for key, value in _settings(path) if key in _INCLUDES)
    return found


def _settings(path: Path) -> Iterator[tuple[str, str]]:
    """Yield `section.key` in lower case, and the value as a path (git-config(1))."""
    section = ""
    for line in _read(path).splitlines():
        if head := _SECTION.match(line):
            section = head[1]
        if setting := _SETTING.match(line, head.end() if head else 0):
            value = os.path.expanduser(setting[2])  # noqa: PTH111 - it leaves an unknown user alone
            yield f"{section}.{setting[1]}".lower(), value


def at(folder: Path) -> Repository | None:
    """Return the repository whose work tree or git folder this is."""
    if differs_by_process(named_git_folder(folder)):  # it may be one for git, whatever we find there
        return Repository(folder, folder / ".git", folder / ".git")
    top, own = folder, git_folder_of(folder)
    # An earlier command may have removed HEAD, so that the next one finds the hooks unprotected.
    if own is None or not any(os.path.lexists(own / name) for name in ("HEAD", "config", "hooks")):
        if not _is_git_folder(folder):
            return None
        top, own = folder.parent if folder.name == ".git" else folder, folder
    return Repository(top, common_folder(own), own)


def git_folder_of(top: Path) -> Path | None:
    """Return where `.git` leads. In a submodule or a linked work tree, it is a file that names the folder."""
    folder = resolved(named_git_folder(top))
    return folder if os.path.isdir(top / ".git") or _is_git_folder(folder) else None


def named_git_folder(top: Path) -> Path:
    """Return the path in the file `.git`, or else `.git` itself, with its links."""
    named = _read_path(top / ".git")
    return top / (named.removeprefix("gitdir: ") if named.startswith("gitdir: ") else ".git")


def named_common_folder(git_folder: Path) -> Path:
    """Return the path in the file `commondir`, or else the folder itself, with its links."""
    return git_folder / _read_path(git_folder / "commondir")


def common_folder(git_folder: Path) -> Path:
    """Return the folder from which git takes the configuration and the hooks of a git folder."""
    named = resolved(named_common_folder(git_folder))
    # The command may have named any folder, and files of ordinary ones must not be taken for git's.
    return named if all(os.path.lexists(named / name) for name in ("objects", "refs")) else git_folder


def ref_format(git_folder: Path) -> str | None:
    """Return the format in which a repository really has its branches; None if it has neither."""
    branches = git_folder / "refs/heads"
    if os.path.isdir(branches):
        return "files"
    # Git leaves a file in the place of that folder, so that older versions keep out.
    if os.path.lexists(branches) and os.path.lexists(git_folder / "reftable/tables.list"):
        return "reftable"
    return None


def configured_ref_format(git_folder: Path) -> str:
    """Return the format in which git expects the branches of a repository."""
    return dict(_settings(git_folder / "config")).get("extensions.refstorage", "files")


def nested_links(git_folder: Path) -> list[Path]:
    """Return the links in the places where git keeps the folders of submodules and linked work trees."""
    return [path for path in _nested(git_folder) if os.path.islink(path)]


def _nested(git_folder: Path) -> Iterator[Path]:
    """Yield the folders and links that git could take for those of submodules and linked work trees."""
    candidates = [git_folder / "worktrees", git_folder / "modules"]
    for candidate in candidates:
        if not os.path.lexists(candidate):
            continue
        yield candidate
        # The name of a submodule may have slashes, but git lets it lead through no other repository.
        if not (os.path.islink(candidate) or _is_complete(candidate)):
            with suppress(OSError), os.scandir(candidate) as entries:
                candidates += (Path(entry) for entry in entries if entry.is_symlink() or entry.is_dir())


def _is_git_folder(folder: Path) -> bool:
    return os.path.lexists(folder / "HEAD") and any(
        os.path.lexists(folder / name) for name in ("objects", "commondir")
    )


def _is_complete(folder: Path) -> bool:
    """Tell whether git surely accepts a folder as that of a repository."""
    has_head = not os.path.islink(folder / "HEAD") and _HEAD.match(_read(folder / "HEAD"))
    common = named_common_folder(folder)
    return bool(has_head) and all(os.access(f"{common}/{name}/", os.X_OK) for name in ("objects", "refs"))


def _subfolders(folder: Path) -> list[Path]:
    with suppress(OSError), os.scandir(folder) as entries:
        return [Path(entry) for entry in entries if entry.is_dir(follow_symlinks=False)]
    return []


def _read(path: Path) -> str:
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return os.fsdecode(file.read(_LARGEST))
    return ""


def _read_path(path: Path) -> str:
    """Return the path in a file exactly as git takes it. Spaces belong to it, and a zero byte ends it."""
    return _read(path).rstrip("\r\n").partition("\0")[0]
