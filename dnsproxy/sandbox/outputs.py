"""Files that dnsproxy writes after the command has ended, in folders that the command may have changed."""

from __future__ import annotations

import os
from pathlib import Path

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc, mounts
from dnsproxy.sandbox.paths import steps


class Output:
    """Create it before the command starts. A link that the command leaves on the way is never followed."""

    def __init__(self, path: Path) -> None:
        self._name = path
        self._is_stream = os.access(path, os.F_OK) and not path.is_file()  # such as /dev/stdout
        # A stream is held, because the command could put a link in the place of a pipe or a socket.
        self._path = mounts.path_of(os.open(path, libc.O_PATH)) if self._is_stream else path.resolve()
        self._inherited = _inherited_descriptor(path)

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
            return self._open(os.O_APPEND | os.O_NONBLOCK)
        except OSError as error:
            raise DnsproxyError(f"cannot write {self._name}: {error.strerror}") from None

    def write(self, text: str, *, append: bool = False) -> None:
        """Replace the content of the file, or add to it. A file that the caller has opened is added to."""
        try:
            with os.fdopen(self._open(os.O_APPEND if append else os.O_TRUNC), "w") as file:
                file.write(text)
        except OSError as error:
            raise DnsproxyError(f"cannot write {self._name}: {error.strerror}") from None

    def _open(self, flags: int) -> int:
        if self._inherited is None:
            return os.open(self.safe_path(), os.O_WRONLY | os.O_CREAT | flags, 0o666)
        if self._inherited in (1, 2):
            # Others write to these streams too. Unless we share their position, they overwrite our text.
            return os.dup(self._inherited)
        # The caller may read the result from this descriptor, so its position must not move.
        return os.open(mounts.path_of(self._inherited), os.O_WRONLY | os.O_APPEND)


def _inherited_descriptor(path: Path) -> int | None:
    """Return the descriptor by which a path leads to a regular file, such as 1 for `/dev/stdout >>log`."""
    descriptors = Path("/proc/self/fd").resolve()
    for step in steps(path):
        if step.parent == descriptors and step.is_file():
            return int(step.name)
    return None
