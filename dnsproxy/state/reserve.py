"""Room on the disk that is taken in advance, for the values that must outlive a process on a full disk.

Without it, a restart would bring back a revoked grant, and forget an added endpoint, and DynDNS could not
note an update before it sends it. The file has JSON up to its first NUL, or nothing. It is overwritten in
place, which needs no free block.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

FILE: Final = "reserve"
SIZE: Final = 256 * 1024  # octets, which hold about a thousand grants or endpoints


class Reserve:
    """The file in one folder. `values` are those that state.db lacks, and None stands for a deletion."""

    def __init__(self, directory: Path) -> None:
        self.values: dict[str, bytes | None] = {}
        self.unwritten: set[str] = set()  # the keys of `values` that the file lacks, as on a read-only disk
        self._path = directory / FILE

    @property
    def is_behind(self) -> bool:
        """Whether the file lacks some of `values`."""
        return bool(self.unwritten)

    def allocate(self) -> None:
        """Take the room. On a disk that is full already, the next process tries again."""
        with suppress(OSError), open(self._path, "r+b", opener=_open_or_create) as file:
            os.posix_fallocate(file.fileno(), 0, SIZE)

    def read(self) -> None:
        """Take over the values of the last process. A power cut during a write may have spoilt them."""
        if self.is_behind:  # Our own values are newer.
            return
        self.values = {}
        with suppress(OSError, ValueError, AttributeError):
            stored = json.loads(self._path.read_bytes().partition(b"\0")[0])
            self.values = {
                key: None if text is None else text.encode("latin-1") for key, text in stored.items()
            }

    def replace(self, values: dict[str, bytes | None]) -> None:
        """Store other values instead of the present ones."""
        if values == self.values and not self.is_behind:
            return
        self.values, self.unwritten = values, set(values)
        texts = _fitting_texts(values)
        with suppress(OSError), open(self._path, "r+b", opener=_open_or_create) as file:
            file.write(json.dumps(texts).encode() + b"\0")
            file.flush()
            os.fsync(file.fileno())
            self.unwritten -= texts.keys()


def _fitting_texts(values: dict[str, bytes | None]) -> dict[str, str | None]:
    """Return the values that fit. The small ones go first, so that a snapshot displaces no order."""
    texts: dict[str, str | None] = {}
    room = SIZE - len("{}\0")
    for key, value in sorted(values.items(), key=lambda item: len(item[1] or b"")):
        text = None if value is None else value.decode("latin-1")
        room -= len(json.dumps({key: text}))  # The braces are as long as the separator in the file.
        if room < 0:
            break
        texts[key] = text
    return texts


def _open_or_create(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CREAT | os.O_NOFOLLOW, 0o600)
