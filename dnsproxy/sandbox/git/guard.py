"""All that the supervisor does about git under `--write`.

before   find the repositories, so that fileplan.py protects their hooks and configuration
during   keep the copies of the configuration up to date
after    check new repositories, save the allowed keys of the copies, and name missing keys and stale files
"""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.sandbox.git import needed_keys, repositories, stale
from dnsproxy.sandbox.git.allowed_keys import KeyFilter
from dnsproxy.sandbox.git.config_copy import ConfigCopy
from dnsproxy.sandbox.git.history import History
from dnsproxy.sandbox.git.hook_managers import HookManagers
from dnsproxy.sandbox.git.new_repositories import NewRepositories, fingerprint, hooks_in
from dnsproxy.sandbox.git.program import GITLINK, Git
from dnsproxy.sandbox.paths import is_closed, is_within, quoted, resolved

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from dnsproxy.sandbox.git.repositories import Repository
    from dnsproxy.sandbox.git.stale import Index

_PERIOD: Final = 0.5  # seconds between two looks at the real files


class GitGuard:
    """`repositories` are those that exist at the start, and `copied` the files that get a copy."""

    def __init__(self, writable: Sequence[Path]) -> None:
        self._writable, self._git = writable, Git(writable)
        self._indexes: dict[Repository, Index] = {}
        self._unread: dict[Repository, str] = {}  # why an index could not be read
        self.repositories = list(self._reachable(self._near_the_top(), self._indexes))
        self._parts = {each: stale.parts_of(each) for each in self.repositories}
        self._histories = {each: History(self._git, each) for each in self.repositories}
        self._managers = {each: HookManagers(each.top, index) for each, index in self._indexes.items()}
        self._submodule_files = {
            each: stale.checked_out_files(each.top, index)
            for each, index in self._indexes.items()
            if "modules" in each.git_folder.parts and (each.top / ".git").is_file()
        }
        self._with_submodules = [
            each for each in self.repositories if os.path.lexists(each.top / ".gitmodules")
        ]
        self._began = time.time()
        self.copied: list[Path] = []
        self._git_folders = {folder for each in self.repositories for folder in each.git_folders()}
        self._links = {link for folder in self._git_folders for link in repositories.nested_links(folder)}
        self._protected: set[Path] = set()
        self._pinned: set[Path] = set()
        self._hidden: set[Path] = set()
        self._copies: list[ConfigCopy] = []
        self._scratch: int | None = None
        self._ended, self._editing = threading.Event(), threading.Lock()

    def plan(
        self, *, protected: Collection[Path], pinned: Collection[Path], hidden: Collection[Path]
    ) -> None:
        """Take note of the mounts, and make a place for each copy. Without one, a file stays read-only."""
        self._protected, self._pinned, self._hidden = set(protected), set(pinned), set(hidden)
        if self._git.program is None:
            return
        for folder in sorted(self._git_folders):
            for name in "config", "config.worktree":
                path = resolved(folder / name)
                if path not in protected or self._is_hidden(path) or not os.access(path, os.W_OK):
                    continue
                place = repositories.folder_of_copy(path)
                with suppress(OSError):
                    place.mkdir(exist_ok=True)
                    if path.is_file() and not (place.is_symlink() or is_closed(place)):
                        self.copied.append(path)

    def start(self, root: Path, scratch: int) -> None:
        """Follow the real files. `root` leads into the sandbox, and only we have the folder `scratch`."""
        self._copies = [ConfigCopy(path, self._git, root, scratch) for path in self.copied]
        self._scratch = scratch
        if self._copies:
            threading.Thread(target=self._follow, name="git", daemon=True).start()

    def finish(self) -> list[str]:
        """Call it when no process of the command is left. Return messages for the user, the first time."""
        if self._scratch is None or self._ended.is_set():
            return []
        self._ended.set()
        with self._editing:
            return list(self._finish(self._scratch))

    def finish_after_kill(self, scratch: int) -> list[str]:
        """Make the checks of `finish` in a process that was forked before `start`, and so has no copies."""
        messages = list(self._finish(scratch))
        if self.copied:
            messages.append("the run was killed, so changes of git's configuration were not saved")
        return messages

    def _follow(self) -> None:
        while not self._ended.wait(_PERIOD):
            for copy in self._copies:
                with self._editing, suppress(OSError):  # the next look tries again
                    copy.follow()

    def _near_the_top(self) -> list[Repository]:
        """Return the repositories in the first levels of each writable folder, and the one around it."""
        found: list[Repository] = []
        for folder in self._writable:
            if outer := repositories.around(folder):  # It may have its hooks in the folder.
                found.append(outer)
            found += repositories.inside(folder)
        return found

    def _reachable(
        self, found: Iterable[Repository], indexes: dict[Repository, Index]
    ) -> Iterator[Repository]:
        """Yield some repositories, with their submodules and work trees.

        The index of a repository is read only after the caller has had it, and is left in `indexes`.
        """
        pending: list[Repository | None] = list(found)
        for repository in pending:
            if repository is None or repository in indexes:
                continue
            yield repository
            indexes[repository] = {}
            try:
                indexes[repository] = self._git.index(repository.own_folder, repository.top)
            except OSError as error:
                self._unread[repository] = str(error)
            submodules = [name for name, (mode, _) in indexes[repository].items() if mode == GITLINK]
            for top in (
                *(repository.top / name for name in submodules),
                *repository.linked_work_trees().values(),
            ):
                real = resolved(top)
                if is_within(real, self._writable):
                    pending.append(repositories.at(real))

    def _is_open(self, path: Path) -> bool:
        """Tell whether the command could write a path, whose folder is resolved."""
        if not is_within(path.parent, self._writable) or path in self._pinned or self._is_hidden(path):
            return False
        return self._protected.isdisjoint((path, *path.parents))

    def _is_hidden(self, path: Path) -> bool:
        for each in path, *path.parents:
            if each in self._hidden:
                return True
            if each in self._writable:  # it shows even in a hidden folder
                return False
        return False

    def _finish(self, scratch: int) -> Iterator[str]:
        checked: set[Path] = set()  # filled below, before the first remote is judged
        key_filter = KeyFilter(self._writable, self._protected | self._hidden, checked)
        new = NewRepositories(self._git, scratch, key_filter, self._is_open, self._known_hooks())
        indexes: dict[Repository, Index] = {}
        self._unread.clear()
        # The old repositories come first, since a planted file or another index may hide one from view.
        for folder in sorted(self._git_folders):
            yield from _attempt(folder, new.check_redirection(folder))
            yield from _attempt(folder, new.check_configuration(folder, "config.worktree"))
        found = self._near_the_top()
        for folder in self._writable:
            found += repositories.made_since(folder, self._began, self._is_open)
        checked.update(self._safe_remotes([*self.repositories, *found]))
        for repository in self._reachable(found, indexes):
            yield from _attempt(repository.top, self._check(repository, new))
        for repository, reason in self._unread.items():
            if self._git.program:
                yield f"warning: cannot check the submodules of {quoted(repository.top)}: {reason}"
        # An existing repository gets no remote that is too deep for the next run to protect.
        checked.intersection_update(self._safe_remotes([*self.repositories, *self._near_the_top()]))
        for copy in self._copies:
            yield from _attempt(copy.path, copy.save(key_filter), "save the changes of")
        for top in sorted(key_filter.work_trees - {each.top for each in indexes}):
            if unlisted := repositories.at(top):
                yield from _attempt(top, self._check(unlisted, new))
        for folder in sorted({each.git_folder for each in indexes}):
            refused = key_filter.refused_promisors.get(folder, ())
            yield from _attempt(
                folder, needed_keys.missing_promisors(self._git, folder, refused, self._began)
            )
            yield from needed_keys.missing_ref_format(folder)
        for repository, managers in self._managers.items():
            yield from managers.changes(indexes.get(repository, {}))
        yield from self._half_done(indexes)

    def _safe_remotes(self, checked: Iterable[Repository]) -> Iterator[Path]:
        """Yield the paths at which a push finds no other repository than a protected or checked one."""
        places = {path for each in checked for path in (each.top, each.top / ".git", each.git_folder)}
        for place in places:
            also_tried = {Path(f"{place}{suffix}") for suffix in ("/.git", ".git", ".git/.git")}
            if not any(os.path.lexists(path) and self._is_open(path) for path in also_tried - places):
                yield place

    def _half_done(self, indexes: dict[Repository, Index]) -> Iterator[str]:
        for repository, before in self._indexes.items():
            top, after = repository.top, indexes.get(repository, {})
            if removed := list(stale.half_removed(repository, self._parts[repository])):
                yield from removed
                continue
            if repository.own_folder == repository.git_folder:
                yield from stale.lost_work_trees(repository, self._git_folders)
            if repository in self._with_submodules:
                yield from stale.stopped_switch(top, after)
            yield from stale.emptied_submodule(top, self._submodule_files.get(repository, []), after)
            protected, hidden = (
                self._names_in(repository, self._protected),
                self._names_in(repository, self._hidden),
            )
            if after and (protected or hidden):
                visible = [name for name in protected if not self._is_hidden(top / name)]
                yield from stale.stale_files(top, _part(visible, before), _part(visible, after))
                yield from stale.changed_hidden_files(top, _part(hidden, before), _part(hidden, after))
                problems = self._histories[repository].problems(after, partial(_part, protected + hidden))
                yield from _attempt(top, problems, "check the history of")

    def _check(self, repository: Repository, new: NewRepositories) -> Iterator[str]:
        top = repository.top
        yield from new.check_way(repositories.named_git_folder(top), named_in=top / ".git")
        for folder in repository.git_folders():
            yield from _attempt(folder, self._remove_links(folder))
            yield from _attempt(folder, new.check_redirection(folder))
            yield from _attempt(folder, new.check_configuration(folder, "config"))
            yield from _attempt(folder, new.check_configuration(folder, "config.worktree"))
            yield from _attempt(folder, new.check_hooks(folder / "hooks", folder))
        # A new work tree has its own copy of the folder that `core.hooksPath` names.
        for hooks in (*repository.configured_hook_folders(), *repository.receiving_hook_folders()):
            if resolved(hooks) != top:
                yield from _attempt(hooks, new.check_hooks(hooks, repository.own_folder))

    def _remove_links(self, git_folder: Path) -> Iterator[str]:
        for link in repositories.nested_links(git_folder):
            if link not in self._links and self._is_open(link):
                link.unlink()
                yield f"removed the link {quoted(link)}: git would take its target for a repository"

    def _known_hooks(self) -> set[tuple[str, bytes] | None]:
        folders = (resolved(path) for each in self.repositories for path in each.hook_folders())
        known = set()
        for folder in folders:
            with suppress(OSError):
                known |= {fingerprint(hook) for hook in hooks_in(folder) if not self._is_open(hook)}
        return known

    @staticmethod
    def _names_in(repository: Repository, paths: Iterable[Path]) -> list[str]:
        """Return those of some paths that git can track in a repository, as it names them."""
        inside = (path.relative_to(repository.top) for path in paths if repository.top in path.parents)
        return [str(path) for path in inside if ".git" not in path.parts]


def _part(names: Iterable[str], index: Index) -> Index:
    """Return the entries of an index for some files and folders."""
    folders = tuple(f"{name}/" for name in names)
    return {
        name: entry
        for name, entry in index.items()
        if (name.startswith(folders) or f"{name}/" in folders) and entry[0] != GITLINK
    }


def _attempt(path: Path, messages: Iterable[str], action: str = "check") -> Iterator[str]:
    """Take one step. Its failure must not keep the others from being taken."""
    try:
        yield from messages
    except OSError as error:
        yield f"warning: cannot {action} {quoted(path)}: {error.strerror or error}"
