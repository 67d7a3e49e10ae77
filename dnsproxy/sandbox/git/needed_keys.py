"""Finds the keys that the data of a repository depends on, but that its configuration lacks after a run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.sandbox.git import repositories
from dnsproxy.sandbox.git.allowed_keys import REMOTE_NAME, promisors, remotes
from dnsproxy.sandbox.git.config_copy import read_untrusted
from dnsproxy.sandbox.paths import quoted, resolved

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from dnsproxy.sandbox.git.program import Git


def missing_ref_format(git_folder: Path) -> Iterator[str]:
    """Yield a message if the branches are stored in another format than the configuration says."""
    actual = repositories.ref_format(git_folder)
    if actual is None or actual == repositories.configured_ref_format(git_folder):
        return
    yield (
        f"git cannot find the branches of {quoted(git_folder)}, because their format was not saved. "
        "To repair it:\n"
        f"  {_git_config(git_folder)} core.repositoryFormatVersion 1\n"
        f"  {_git_config(git_folder)} extensions.refStorage {actual}"
    )


def missing_promisors(git: Git, git_folder: Path, refused: Collection[str], began: float) -> Iterator[str]:
    """Yield a message for each remote from which git would have to fetch the rest of a partial clone.

    `refused` are the remotes whose key `promisor` was not kept, and `began` is the start of the run.
    """
    partial_packs = git_folder.glob("objects/pack/*.promisor")
    if not any(refused or pack.lstat().st_ctime >= began for pack in partial_packs):
        return
    settings = git.parse(read_untrusted(resolved(git_folder / "config")))
    if not (refused or promisors(settings) or "extensions.partialclone" in settings):
        # The command's configuration is lost, so any remote may be the one.
        refused = remotes(settings) or {"origin"}
    for remote in sorted(refused):
        # After a fetch by URL, that is the remote's name. It may have a password.
        name = remote if REMOTE_NAME.fullmatch(remote) else "partial"
        problem = (
            f"{quoted(git_folder)} is a partial clone, but the remote for its missing files was not saved"
        )
        command = f"  {_git_config(git_folder)} remote.{name}"
        if name in remotes(settings):
            yield f"{problem}. If you trust the URL of {name}, run:\n{command}.promisor true"
        else:
            yield f"{problem}. If you trust it, fill in its URL:\n{command}.url URL\n{command}.promisor true"


def _git_config(git_folder: Path) -> str:
    return f"git config --file {quoted(git_folder / 'config')}"
