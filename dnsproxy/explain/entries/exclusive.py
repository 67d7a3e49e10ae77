"""Keeps the writers of policy files, which are commands and the daemon, from undoing each other's work."""

from __future__ import annotations

import fcntl
import os
import sys
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError
from dnsproxy.util.files import read_text

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@contextmanager
def locked(folder: Path, *, wait: bool = True) -> Iterator[None]:
    """Be the only one who edits the policies. Without `wait`, DnsproxyError if another one is at work."""
    with ExitStack() as stack:
        try:
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if not wait:
                raise DnsproxyError(
                    f"a command is changing the policies in {folder}, so nothing was saved: try again"
                ) from None
            # Only commands wait, so somebody reads this.
            sys.stderr.write(f"Waiting for another program that has locked {folder}; `lslocks` names it.\n")
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        except OSError:
            pass  # The folder is missing, or its file system has no locks.
        yield


def text_on_disk(file: Path) -> str | None:
    """Return the text of a file, or None. An editor takes no lock, so a writer has to compare this too."""
    return read_text(file) if file.exists() else None
