"""The subordinate IDs of subuid(5), which a user can take without root, as rootless containers do."""

from __future__ import annotations

import pwd
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

FILE: Final = Path("/etc/subuid")
_NO_ID: Final = 0xFFFF_FFFF


def ranges_of(uids: Iterable[int], *, without: Iterable[int] = ()) -> tuple[range, ...]:
    """Return the subordinate IDs of some users, apart from root's ID and those in `without`. This blocks."""
    owners = set()
    for uid in uids:
        owners.add(str(uid))
        with suppress(KeyError):
            owners.add(pwd.getpwuid(uid).pw_name)
    if not owners:
        return ()
    try:
        lines = FILE.read_text(errors="replace").splitlines()
    except OSError:
        return ()
    excluded = sorted({0, *without})
    found: list[range] = []
    for line in lines:
        with suppress(ValueError):  # newuidmap skips a malformed line too.
            owner, first, count = line.split(":")[:3]
            if owner in owners:
                end = min(_number(first) + _number(count), _NO_ID)
                found += _split(range(_number(first), end), excluded)
    return tuple(dict.fromkeys(found))


def _number(text: str) -> int:
    """Read a number as C does, where a leading zero makes it octal."""
    number = int(text, 8 if re.match(r"\s*0[0-9]", text) else 0)
    if number < 0:
        raise ValueError(text)
    return number


def _split(ids: range, excluded: Iterable[int]) -> list[range]:
    """Return the parts of a range around some IDs, which are given in ascending order."""
    parts = []
    for uid in excluded:
        if uid in ids:
            parts.append(range(ids.start, uid))
            ids = range(uid + 1, ids.stop)
    return [part for part in (*parts, ids) if part]
