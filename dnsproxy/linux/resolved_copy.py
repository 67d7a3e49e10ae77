"""Keeps a copy of systemd-resolved's folder that has its resolv.conf files, but none of its sockets.

Restricted services see the copy in place of the folder. Mounts of single files would not do, because
systemd-resolved replaces the files at each change, and its sockets at each restart.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from dnsproxy.errors import DocumentError
from dnsproxy.util import files, resolver_file
from dnsproxy.util.watching import FileWatcher

UNIT: Final = "dnsproxy-resolv.service"
ORIGINAL: Final = Path("/run/systemd/resolve")
COPY: Final = Path("/run/dnsproxy-resolv")


async def follow() -> None:
    """Copy the files now and after each change, until this is cancelled."""
    originals = [ORIGINAL / "stub-resolv.conf", ORIGINAL / "resolv.conf"]
    copied = files.signature(originals)
    _copy(originals)
    # At a boot, services may start right after systemd-resolved has learned its servers and search domains.
    watcher = FileWatcher(lambda: originals, are_edited=False, is_awaited=_lacks_server)
    async for _ in watcher.changes(copied):
        _copy(originals)


def _lacks_server() -> bool:
    try:
        return not resolver_file.parse(files.read_foreign(COPY / "resolv.conf")).nameservers
    except DocumentError:  # systemd-resolved has not run yet.
        return True


def _copy(originals: list[Path]) -> None:
    draft = COPY / ".new"
    for original in originals:
        with suppress(FileNotFoundError):  # systemd-resolved has not run yet.
            shutil.copy2(original, draft)  # with its SELinux label
            draft.replace(COPY / original.name)
