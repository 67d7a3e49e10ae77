"""Puts a changed policy file in effect, one command at a time, or leaves it as it was."""

from __future__ import annotations

import fcntl
import os
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING

from dnsproxy.cli.client import FaultsError
from dnsproxy.explain import homes
from dnsproxy.util.files import read_text

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from dnsproxy.cli.client import Admin


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Wait for other commands that edit the policies, so that none overwrites the entry of another."""
    with ExitStack() as stack:
        with suppress(OSError):  # The folder may be missing, or on a file system without locks.
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def apply(admin: Admin, path: Path, text: str) -> None:
    """Write a file and reload. If the daemon finds an error, the file is put back as it was."""
    before = read_text(path) if path.exists() else None
    homes.write(path, text)
    try:
        admin.post("/v1/reload")
    except FaultsError:
        homes.restore(path, before)
        raise
