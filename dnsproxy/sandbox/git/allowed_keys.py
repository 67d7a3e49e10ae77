"""The settings of git that may leave the sandbox. None runs a program or redirects an existing remote."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.sandbox.git.repositories import git_folder_of, ref_format
from dnsproxy.sandbox.paths import differs_by_process, is_within, quoted, resolved, steps

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from dnsproxy.sandbox.git.program import Settings

_BOOLEAN: Final = "(?i:true|false|yes|no|on|off|1|0)"
_NUMBER: Final = "-?[0-9]{1,10}[kmgKMG]?"
_TEXT: Final = r"[^\x00-\x1f\x7f]*"
_REF: Final = r"[^\x00-\x20\x7f:^~\\]+"
REMOTE_NAME: Final = re.compile(r"\w[\w.-]*")
# Ssh takes a word that begins with a hyphen as an option, and passes user and host to a shell for a proxy.
_SERVER: Final = r"(\w[\w.+-]*@)?(\w[\w.-]*|\[[0-9A-Fa-f:.]+\])"
# Other schemes, and `NAME::ADDRESS`, start a helper. Git could take an `@` in the path for the end of a user.
_NETWORK_URLS: Final = (
    r"https?://[\w\[][!-~]*",
    rf"(ssh|git)://{_SERVER}(:[0-9]+)?/[!-?A-~]*",
    rf"{_SERVER}:(?!//)[\w/~][!-?A-~]*",
)

# Each key with the pattern of its values. `*` stands for the name of a branch, a remote or a submodule.
_ALLOWED: Final = {
    "branch.*.description": r"[^\x00-\x08\x0b-\x1f\x7f]*",
    "branch.*.merge": f"refs/{_REF}",
    "branch.*.rebase": f"{_BOOLEAN}|merges",
    "branch.*.remote": _TEXT,
    "core.repositoryformatversion": "1",  # `git sparse-checkout` raises it, for an extension below
    "core.sparsecheckout": _BOOLEAN,
    "core.sparsecheckoutcone": _BOOLEAN,
    "core.worktree": _TEXT,
    "extensions.refstorage": "files|reftable",
    "extensions.relativeworktrees": "true",
    "extensions.worktreeconfig": "true",
    "index.sparse": _BOOLEAN,
    "lfs.repositoryformatversion": "0",
    "pull.ff": f"{_BOOLEAN}|only",
    "pull.rebase": f"{_BOOLEAN}|merges",
    "push.autosetupremote": _BOOLEAN,
    "remote.*.fetch": rf"\+?refs/{_REF}:refs/{_REF}",
    "remote.*.partialclonefilter": r"[\w:=+]+",
    "remote.*.promisor": "true",
    "remote.*.tagopt": "--tags|--no-tags",
    "remote.*.url": _TEXT,
    "submodule.active": r"\.",
    "submodule.*.active": _BOOLEAN,
    "submodule.*.url": _TEXT,
    "user.email": _TEXT,
    "user.name": _TEXT,
}
# What `git init` and `git clone` write. In an existing repository, a change would do damage.
_ALLOWED_IF_NEW: Final = {
    "core.bare": _BOOLEAN,
    "core.filemode": _BOOLEAN,
    "core.ignorecase": _BOOLEAN,
    "core.logallrefupdates": _BOOLEAN,
    "core.repositoryformatversion": "0|1",
    "core.sharedrepository": "0|1|2",
    "core.symlinks": _BOOLEAN,
    "extensions.objectformat": "sha1|sha256",
    "extensions.relativeworktrees": _BOOLEAN,
    "extensions.worktreeconfig": _BOOLEAN,
    "receive.denynonfastforwards": _BOOLEAN,
    "remote.*.mirror": _BOOLEAN,
    "remote.*.promisor": _BOOLEAN,
}
# What scripts often set in their clones. In an existing repository, these choices are the user's.
_PREFERENCES: Final = {
    "advice.*": _BOOLEAN,
    "color.*": f"{_BOOLEAN}|auto|always|never",
    "commit.gpgsign": _BOOLEAN,
    "core.autocrlf": f"{_BOOLEAN}|input",
    "core.compression": _NUMBER,
    "core.eol": "lf|crlf|native",
    "core.fsmonitor": "false",  # other values start a program
    "core.longpaths": _BOOLEAN,
    "core.precomposeunicode": _BOOLEAN,
    "core.preloadindex": _BOOLEAN,
    "core.quotepath": _BOOLEAN,
    "core.safecrlf": f"{_BOOLEAN}|warn",
    "core.untrackedcache": f"{_BOOLEAN}|keep",
    "core.whitespace": r"[\w,= -]+",
    "diff.algorithm": "default|myers|minimal|patience|histogram",
    "diff.renames": f"{_BOOLEAN}|copy|copies",
    "feature.manyfiles": _BOOLEAN,
    "fetch.parallel": _NUMBER,
    "fetch.prune": _BOOLEAN,
    "fetch.recursesubmodules": f"{_BOOLEAN}|on-demand",
    "gc.auto": _NUMBER,
    "gc.autodetach": _BOOLEAN,
    "http.postbuffer": _NUMBER,
    "index.version": "2|3|4",
    "init.defaultbranch": _REF,
    "maintenance.auto": _BOOLEAN,
    "maintenance.autodetach": _BOOLEAN,
    "merge.conflictstyle": "merge|diff3|zdiff3",
    "merge.ff": f"{_BOOLEAN}|only",
    "pack.threads": _NUMBER,
    "protocol.version": "0|1|2",
    "push.default": "nothing|current|upstream|simple|matching",
    "push.followtags": _BOOLEAN,
    "rebase.autosquash": _BOOLEAN,
    "rebase.autostash": _BOOLEAN,
    "rerere.enabled": _BOOLEAN,
    "tag.gpgsign": _BOOLEAN,
}
_NAMED_KEYS: Final = 10  # in a message


class KeyFilter:
    """Chooses the changes of a configuration that are safe.

    `protected` are the paths that the command could not change. `checked` are the repositories in the
    `writable` paths whose hooks are known to be the user's. `work_trees` gets each folder that an allowed
    `core.worktree` names, since git may look for hooks there. `refused_promisors` gets, by git folder, the
    remotes whose key `promisor` has not passed.
    """

    def __init__(
        self, writable: Sequence[Path], protected: Collection[Path], checked: Collection[Path]
    ) -> None:
        self._writable, self._protected, self._checked = writable, protected, checked
        self.work_trees: set[Path] = set()
        self.refused_promisors: dict[Path, set[str]] = {}

    def allowed(self, changes: Settings, git_folder: Path, present: Settings | None) -> Settings:
        """Return the safe changes. `present` are the settings in force; None for a new repository."""
        patterns = _ALLOWED if present is not None else _ALLOWED | _ALLOWED_IF_NEW | _PREFERENCES
        present = present or {}
        allowed = {}
        for key, values in changes.items():
            whole_section = f"{key.rpartition('.')[0]}.*"
            pattern = patterns.get(_generic(key)) or patterns.get(whole_section)
            if pattern is None or not _name(key).isprintable():
                continue
            is_well_formed = all(re.fullmatch(pattern, value) for value in values)
            if is_well_formed and self._is_safe(key, values, git_folder, present):
                allowed[key] = values
        # Keys that belong together pass together. Remotes come first, since branches refer to them.
        for kind, main_key in ("remote", "url"), ("branch", "remote"):
            for key in [key for key in allowed if key.startswith(f"{kind}.")]:
                main = f"{kind}.{_name(key)}.{main_key}"
                if main in changes and not (main in allowed and _has_target(main, allowed, present)):
                    del allowed[key]
        self.work_trees.update(resolved(git_folder / value) for value in allowed.get("core.worktree", ()))
        self.refused_promisors.setdefault(git_folder, set()).update(promisors(changes) - promisors(allowed))
        return allowed

    def _is_safe(self, key: str, values: tuple[str, ...], git_folder: Path, present: Settings) -> bool:
        match _generic(key):
            case "remote.*.url":
                # A remote's name takes the place of a URL or a path that is spelled the same.
                is_new = REMOTE_NAME.fullmatch(_name(key)) and _name(key) not in remotes(present)
                return bool(is_new) and len(values) == 1 and self._is_safe_url(values[0])
            case "remote.*.fetch":
                own_refs = f"refs/remotes/{_name(key)}/", "refs/tags/"
                return not present or all(value.partition(":")[2].startswith(own_refs) for value in values)
            case "remote.*.promisor" | "remote.*.partialclonefilter":
                # Git fetches from such a remote unasked, so an existing repository must have had it before.
                return not present or (bool(values) and _name(key) in remotes(present))
            case "extensions.refstorage":
                return (values or ("files",)) == (ref_format(git_folder),)
            case "submodule.*.url":
                return not values or (key not in present and all(map(self._is_safe_url, values)))
            case "core.repositoryformatversion" | "extensions.worktreeconfig":
                return bool(values)  # Without them, git would ignore settings of the user.
            case "core.worktree":
                return key not in present and all(self._is_own_work_tree(git_folder, each) for each in values)
        return True

    def _is_safe_url(self, url: str) -> bool:
        """Refuse a local path that the command could write, since a push would run the hooks there."""
        if any(re.fullmatch(pattern, url) for pattern in _NETWORK_URLS):
            return True
        path = Path(url.removeprefix("file://"))
        if not path.is_absolute() or "%" in url or not os.path.isdir(path):
            return False
        if not self._is_direct(path, start=Path("/")):
            return False
        if resolved(path) in self._checked:
            return True
        return not any(is_within(step, self._writable) for step in steps(path / ".git"))

    def _is_direct(self, path: Path, start: Path) -> bool:
        """Tell whether a path has no link and no detour that a later command could turn elsewhere."""
        if differs_by_process(path):
            return False
        end = resolved(path)
        changeable = [step for step in steps(path) if is_within(step, self._writable)]
        return all(start.is_relative_to(step) or end.is_relative_to(step) for step in changeable)

    def _is_own_work_tree(self, git_folder: Path, value: str) -> bool:
        """Tell whether this is the folder of a submodule. Otherwise a checkout could overwrite any file."""
        top = resolved(git_folder / value)
        if "modules" not in git_folder.parts or git_folder.name == ".git":
            return False
        if not self._is_direct(git_folder / value, start=git_folder):
            return False
        if not is_within(top, self._writable) or git_folder.is_relative_to(top) or ".git" in top.parts:
            return False
        # The files of the submodule itself may be protected, if it was there at the start.
        was_submodule = top / ".git" in self._protected
        has_protected = any(path.is_relative_to(top) for path in self._protected)
        return git_folder_of(top) == git_folder and (was_submodule or not has_protected)


def listed(keys: Iterable[str]) -> str:
    """Return keys for a message. The name in a key such as `url.NAME.insteadOf` may have a password."""
    shown = list(dict.fromkeys(_generic(key) if "@" in key else quoted(key) for key in keys))
    more = f" and {len(shown) - _NAMED_KEYS} more" if len(shown) > _NAMED_KEYS else ""
    return ", ".join(shown[:_NAMED_KEYS]) + more


def _has_target(key: str, allowed: Settings, present: Settings) -> bool:
    """Tell whether a key is not `branch.*.remote`, or names a remote. Git takes another word as a path."""
    if _generic(key) != "branch.*.remote":
        return True
    targets = remotes(present) | {"."}
    if key not in present:  # otherwise a new remote would take the pushes of an existing branch
        targets |= remotes(allowed)
    return targets.issuperset(allowed[key])


def promisors(settings: Settings) -> set[str]:
    """Return the names of the remotes from which a partial clone fetches its missing objects."""
    return {
        _name(key) for key in settings if _generic(key) == "remote.*.promisor" and "true" in settings[key]
    }


def remotes(settings: Settings) -> set[str]:
    """Return the names of the remotes that have a URL."""
    return {_name(key) for key in settings if _generic(key) in ("remote.*.url", "remote.*.pushurl")}


def _name(key: str) -> str:
    """Return `main` for `branch.main.remote`, and "" for a key with two parts."""
    return key.partition(".")[2].rpartition(".")[0]


def _generic(key: str) -> str:
    section, _, rest = key.partition(".")
    return f"{section}.*.{rest.rpartition('.')[2]}" if "." in rest else key
