"""Files that dnsproxy writes after the command has ended, in folders that the command may have changed."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc, mounts

if TYPE_CHECKING:
    from pathlib import Path


class Output:
    """Create it before the command starts. A link that the command leaves on the way is never followed."""

    def __init__(self, path: Path) -> None:
        self._name = path
        self._is_stream = os.access(path, os.F_OK) and not path.is_file()  # such as /dev/stdout
        # A stream is held, because the command could put a link in the place of a pipe or a socket.
        self._path = mounts.path_of(os.open(path, libc.O_PATH)) if self._is_stream else path.resolve()

    def safe_path(self) -> Path:
        """Return the path to write to, after removing what the command has put in the file's place."""
        path = self._path
        if self._is_stream:
            return path
        if path.parent.resolve() != path.parent:
            raise DnsproxyError(
                f"cannot write {self._name}: the command has replaced its directory with a link"
            )
        if path.is_symlink() or path.is_fifo():
            path.unlink()
        return path

    def open_for_appending(self) -> int:
        """Return a descriptor whose writes never wait, also if a pipe is full."""
        try:
            return os.open(self.safe_path(), os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NONBLOCK, 0o666)
        except OSError as error:
            raise DnsproxyError(f"cannot write {self._name}: {error.strerror}") from None

    def write(self, text: str, *, append: bool = False) -> None:
        """Replace the content of the file, or add to it."""
        try:
            with self.safe_path().open("a" if append else "w") as file:
                file.write(text)
        except OSError as error:
            raise DnsproxyError(f"cannot write {self._name}: {error.strerror}") from None
