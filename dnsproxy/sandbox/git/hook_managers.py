"""The files from which lint-staged, pre-commit and lefthook take the commands that a hook runs.

They belong to the project, as a Makefile does, so the command may change them. The user is told if it has.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.sandbox.git.config_copy import read_untrusted
from dnsproxy.sandbox.git.stale import words
from dnsproxy.sandbox.paths import quoted, resolved

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

_PREFIXES: Final = (
    ".lefthook-local.",
    ".lefthook.",
    ".lintstagedrc",
    ".pre-commit-config.",
    "lefthook-local.",
    "lefthook.",
    "lint-staged.config.",
)
_PACKAGE: Final = "package.json"


class HookManagers:
    """Create it before the run. It looks at the `tracked` files, and at others in their usual places."""

    def __init__(self, top: Path, tracked: Iterable[str]) -> None:
        self._top = top
        self._before = self._settings(tracked)

    def changes(self, tracked: Iterable[str]) -> Iterator[str]:
        """Yield a message if such files are new or have changed."""
        after = self._settings([*tracked, *self._before])
        changed = sorted(name for name in after if after[name] != self._before.get(name))
        if changed:
            yield (
                f"these files in {quoted(self._top)} have changed, and git's hooks take commands from them: "
                f"{words(changed)}\n  Review them before you use git outside the sandbox."
            )

    def _settings(self, tracked: Iterable[str]) -> dict[str, object]:
        names = set(tracked)
        with suppress(OSError):
            names.update(path.name for path in self._top.iterdir())
            names.update(f".config/{path.name}" for path in self._top.glob(".config/lefthook*"))
        settings = {}
        for name in names:
            file_name = name.rpartition("/")[2]
            is_managers = file_name == _PACKAGE or file_name.startswith(_PREFIXES)
            if is_managers and os.path.isfile(self._top / name):  # noqa: PTH113 - the name may be too long
                settings[name] = _read(self._top / name)
        return settings


def _read(path: Path) -> object:
    """Return the part of a file that matters to a hook manager; None if it has none."""
    try:
        content = read_untrusted(resolved(path))
        if path.name != _PACKAGE:
            return content
        package = json.loads(content)
    except (OSError, ValueError, RecursionError):
        return "unreadable"
    return package.get("lint-staged") if isinstance(package, dict) else None
