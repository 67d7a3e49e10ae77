"""What `--write` and `--hide` mean for each path. The supervisor decides that, and filemounts.py does it."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import mounts
from dnsproxy.sandbox.files.caches import Caches, folder_in_variable
from dnsproxy.sandbox.git import repositories
from dnsproxy.sandbox.paths import is_closed, is_within, quoted, resolved, steps

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.sandbox.git.guard import GitGuard
    from dnsproxy.sandbox.options import Options

_TEMPORARY: Final = ("/tmp", "/var/tmp", "/dev/shm")
# GitHub Actions names files in these variables, to which a step only appends.
_APPENDED_VARIABLES: Final = ("GITHUB_OUTPUT", "GITHUB_ENV", "GITHUB_PATH", "GITHUB_STEP_SUMMARY")
_OWN_MOUNTS: Final = (Path("/run"), Path("/proc"))
_NEEDED: Final = (Path("/"), Path("/etc"), Path("/proc"))


class Access(IntEnum):
    """What the command can do with a path and all below it. For the same path, the highest one counts."""

    LAYER = 1  # it can write, but the changes end with it
    READ = 2
    WRITE = 3
    PINNED = 4  # it can write below the folder, but not rename it
    PROTECTED = 5  # it cannot change, rename or replace the path
    HIDDEN = 6


class FilePlan:
    """The `access` to each resolved path that is special, and `notes` for the user. DnsproxyError if bad."""

    def __init__(self, options: Options) -> None:
        self.is_read_only = bool(options.write)
        self.home = folder_in_variable("HOME")
        self.caches = Caches(self.home)
        self.access: dict[Path, Access] = {}
        self.notes: list[str] = []
        self._husky_folders: set[Path] = set()
        self._writable = [path.resolve() for path in options.write]
        self.git: GitGuard | None = None
        if self._writable:
            self._plan_writing()
            self.notes += self._notes_on_single_files()
            self._refuse_links(filter(None, (options.report, options.learn, options.summary, options.log)))
            self._protect(_policy_files(options))
            self._protect_repositories()
        elif options.strict_write:
            raise DnsproxyError(
                "--strict-write needs --write: name the directories that the command may change"
            )
        for path in options.hide:
            self._hide(path)
        if self.git:
            self.git.plan(
                protected=self._having(Access.PROTECTED),
                pinned=self._having(Access.PINNED),
                hidden=self._having(Access.HIDDEN),
            )

    @property
    def copied(self) -> list[Path]:
        """The protected files of git's configuration that the command edits as copies."""
        return self.git.copied if self.git else []

    @property
    def generated_hooks(self) -> list[Path]:
        """The folders that husky writes again at each install. The command gets a copy of each."""
        unnamed = self._husky_folders - self.access.keys()  # --write and --hide keep their meaning
        return sorted(path for path in unnamed if self.access.get(path.parent) is Access.PROTECTED)

    def _having(self, access: Access) -> set[Path]:
        return {path for path, planned in self.access.items() if planned is access}

    def _set(self, path: Path, access: Access) -> None:
        self.access[path] = max(access, self.access.get(path, access))

    def _plan_writing(self) -> None:
        for path in self._writable:
            if path in (Path("/"), *_OWN_MOUNTS):
                raise DnsproxyError(f"cannot use --write {path}: name the directories that the command needs")
            self._set(path, Access.WRITE)
        self._plan_layers()
        # The project may be in /tmp. A change there has to fail, and not to be thrown away.
        project = [Path.cwd()]
        if repository := repositories.around(Path.cwd()):
            project += repository.top, repository.git_folder
            if is_within(Path.cwd(), self._writable) and not is_within(repository.git_folder, self._writable):
                option = f"--write {quoted(repository.git_folder)}"
                self.notes.append(f"the command cannot commit; to let it, add {option}")
        for folder in project:
            if folder not in self.access and not is_within(folder, self._writable) and folder != Path("/"):
                self._set(folder, Access.READ)
        if self.home and is_within(self.home, self._writable):
            self.notes.append(
                "the command can change your home directory, and so what your shell and git run later; "
                "name only the project with --write"
            )
        if is_within(Path(sys.prefix).resolve(), self._writable):
            self.notes.append(f"the command can change dnsproxy itself; install it outside {sys.prefix}")

    def _plan_layers(self) -> None:
        temporary = [Path(text).resolve() for text in _TEMPORARY if os.access(f"{text}/", os.X_OK)]
        scratch = [*temporary, folder_in_variable("TMPDIR"), folder_in_variable("XDG_CACHE_HOME")]
        wanted = dict.fromkeys((*scratch, *self.caches.create()), Access.LAYER)
        wanted.setdefault(self.home, Access.READ)
        for folder, access in wanted.items():
            if folder and not is_within(folder, (*self._writable, *_OWN_MOUNTS)):
                self._set(folder, access)

    def _notes_on_single_files(self) -> Iterator[str]:
        """Warn of each file that is named alone. It is a mount point, which nobody inside can replace."""
        appended = {Path(text).resolve() for text in map(os.environ.get, _APPENDED_VARIABLES) if text}
        for path in self._writable:
            if not path.is_file() or path in appended or is_within(path.parent, self._writable):
                continue
            remedy = f"use --write {quoted(path.parent)}"
            if path.parent == self.home:
                remedy = "move it into a directory of its own, and name that"
            yield f"{quoted(path)} cannot be replaced by renaming; if programs save it so, {remedy}"

    def _refuse_links(self, outputs: Iterable[Path]) -> None:
        """Refuse links that an earlier command, or the author of a repository, may have left for us."""
        for path in outputs:
            for step in steps(path):
                if is_within(step.parent, self._writable) and step.is_symlink():
                    raise DnsproxyError(
                        f"cannot write {path}: {step} is a link in a directory that the command can change. "
                        "Remove the link, or name the file that it leads to"
                    )

    def _protect_repositories(self) -> None:
        from dnsproxy.sandbox.git.guard import GitGuard  # noqa: PLC0415 - only runs with --write need it

        self.git = GitGuard(self._writable)
        for folder in self._writable:
            self._protect(repositories.closed_folders(folder))
        for repository in self.git.repositories:
            self._protect_repository(repository)
        for path in repositories.user_configuration():
            if not is_within(resolved(path), self._writable):
                self._protect_configuration(repositories.included_by([path]))
            # The file stays writable, for `git config --global`. The home folder has a note of its own.
            is_changeable = any(is_within(step, self._writable) for step in steps(path))
            if is_changeable and not (self.home and is_within(self.home, self._writable)):
                self.notes.append(f"the command can change {quoted(path)}, and so what git runs later")

    def _protect_configuration(self, paths: Iterable[Path]) -> None:
        for path in paths:
            self._create(path, is_folder=False)
            self._protect([path])

    def _protect_repository(self, repository: repositories.Repository) -> None:
        self._protect_configuration(repository.configuration())
        for path in repository.hook_folders():
            self._create(path, is_folder=True)
            self._protect([path, *_links(path, "*")])
            generated = resolved(path) / "_"
            is_husky = path.name == ".husky" or os.path.lexists(generated / "husky.sh")
            if is_husky and resolved(generated) == generated:
                self._create(generated, is_folder=True)
                self._husky_folders.add(generated)
        self._protect(repository.files())
        redirection = repository.top / ".git/commondir"
        if os.path.lexists(redirection):  # Git never puts one there.
            self.notes.append(
                f"{quoted(redirection)} makes git use other hooks and configuration. "
                "A run that was killed may have left it; remove it unless it is yours"
            )

    def _create(self, path: Path, *, is_folder: bool) -> None:
        """Make an empty file or folder where the command could make one: a mount needs a place."""
        real = Path(os.path.realpath(path))
        if is_within(real, self._writable):
            with suppress(OSError):
                mounts.make_place(real, is_folder=is_folder)

    def _protect(self, paths: Iterable[Path]) -> None:
        """Protect some paths, and also the way to them: a link or a folder on it could be replaced."""
        for path in paths:
            self._pin_way_to(path)
            if os.access(path, os.F_OK) and is_within(path.resolve(), self._writable):
                self._set(path.resolve(), Access.PROTECTED)

    def _pin_way_to(self, path: Path) -> None:
        exists = os.access(path, os.F_OK)
        for step in steps(path):
            if is_closed(step) and is_within(step, self._writable):
                self._set(step, Access.PROTECTED)  # or the command could open it, and reach the path
            elif exists and is_within(step.parent, self._writable):
                self._set(step, Access.PINNED)

    def _hide(self, path: Path) -> None:
        self._pin_way_to(path)  # or the command could move it, and read it in the next run
        if not os.access(path, os.F_OK):
            self.notes.append(f"--hide {path} has no effect: it does not exist")
            return
        hidden, directory = path.resolve(), Path.cwd()
        if hidden in _NEEDED:
            raise DnsproxyError(
                f"cannot hide {path}: the sandbox needs it. Name the files or directories in it"
            )
        shown_again = (folder for folder in self._writable if hidden in folder.parents)
        if directory.is_relative_to(hidden) and not is_within(directory, shown_again):
            remedy = "Start in another one" if directory == hidden else "Add --write . to keep that"
            raise DnsproxyError(f"cannot hide {path}: it contains the working directory. {remedy}")
        for other, access in list(self.access.items()):
            if hidden in other.parents and access in (Access.LAYER, Access.READ):
                del self.access[other]
        self._set(hidden, Access.HIDDEN)


def _policy_files(options: Options) -> Iterator[Path]:
    for path in (
        *options.policies,
        *options.allow_files,
        *options.option_files,
        *filter(None, [options.learn]),
    ):
        yield from (path, *_links(path, "**/*"))
    for path in filter(None, (*options.policies, options.learn)):
        yield from _lists_of(path)


def _lists_of(policy: Path) -> Iterator[Path]:
    """Yield the lists that a single policy file names. A directory contains its lists."""
    try:
        text = policy.read_text("utf-8-sig", "replace") if policy.is_file() else ""
    except OSError:
        return  # Loading the policy reports it.
    if "file" in text:
        from dnsproxy.sources import list_files  # noqa: PLC0415 - it would make every process 1 large

        yield from map(Path, list_files.named_by(str(policy), text))


def _links(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the links in a protected folder, which may lead to a writable place."""
    with suppress(OSError):
        yield from filter(Path.is_symlink, folder.glob(pattern))
