"""The content of a set that the user has declared: its ranges, and the mark on our elements in it."""

from __future__ import annotations

import re
from bisect import bisect_right
from typing import TYPE_CHECKING, Final
from zlib import crc32

from dnsproxy.namemanager.elements import MAX_COMMENT, comment
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

_MARK: Final = re.compile(r" \(dnsproxy [0-9a-f]{8}\)$")


def mark_for(owner: str, address: bytes) -> str:
    """Return the end of the comment of an element of ours. `owner` is the table of this instance.

    The checksum keeps the mark from counting when a user or nft copies the comment to another address, and
    when another instance fills the same set.
    """
    return f" (dnsproxy {crc32(owner.encode() + address):08x})"


def with_mark(name: str, owner: str, address: bytes) -> str:
    """Return the comment for an element of ours. A long name loses its beginning."""
    return (comment(name) + mark_for(owner, address))[-MAX_COMMENT:]


def has_mark(text: str, owner: str, address: bytes) -> bool:
    """Tell whether a comment has our mark for this address."""
    # The first test spares most other comments the checksum.
    return text.endswith(")") and text.endswith(mark_for(owner, address))


def without_mark(text: str) -> str:
    """Return the name in a comment."""
    return _MARK.sub("", text)


def successor(address: bytes) -> bytes | None:
    """Return the next address, which ends an interval in the kernel. The highest address has none."""
    try:
        return (int.from_bytes(address) + 1).to_bytes(len(address))
    except OverflowError:
        return None


class UserContent(dict[bytes, str]):
    """The single addresses of a set, each with its comment, and the ranges beside them.

    `marked` has the names of the addresses with our mark. `owner` is empty if we write no marks.
    """

    def __init__(self, owner: str = "") -> None:
        super().__init__()
        self.owner = owner
        self.marked: dict[bytes, str] = {}
        self.listed = 0  # all elements that the kernel has listed, also those that are not kept here
        self.merges = False  # With `auto-merge`, nft joins neighbouring addresses into a range.
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []

    def add_address(self, address: bytes, text: str) -> None:
        """Add a single address with its comment."""
        self[address] = without_mark(text)
        self._note_mark(address, text)

    def add_expiring(self, address: bytes, text: str) -> None:
        """Add a single address that has a timeout, if the lack of our mark shows that it is the user's.

        An element that may be ours counts as missing, so that it is written again without a timeout.
        """
        if self.owner and not has_mark(text, self.owner, address):
            self[address] = ""

    def add_range(self, start: bytes, end: bytes | None, text: str) -> None:
        """Add a range above all former ones. `end` is the first address behind it, if there is one."""
        self._starts.append(start)
        self._ends.append(end)
        self._note_mark(start, text)  # A merged range may have the comment of its first element.

    def _note_mark(self, address: bytes, text: str) -> None:
        if self.owner and has_mark(text, self.owner, address):
            self.marked[address] = without_mark(text)

    def ranges_within(self, known: Container[bytes]) -> Iterator[list[bytes]]:
        """Yield the addresses of each range that has only `known` ones."""
        for start, end in zip(self._starts, self._ends, strict=True):
            addresses = []
            address: bytes | None = start
            while address is not None and address != end and address in known:
                addresses.append(address)
                address = successor(address)
            if address == end:
                yield addresses

    def range_around(self, address: bytes) -> str:
        """Return the range that has an address, as `FIRST-LAST`, or "" if there is none."""
        position = bisect_right(self._starts, address) - 1
        if position < 0:
            return ""
        start, end = self._starts[position], self._ends[position]
        if end is None:
            last = b"\xff" * len(start)
        elif address < end:
            last = (int.from_bytes(end) - 1).to_bytes(len(end))
        else:
            return ""
        return f"{to_text(start)}-{to_text(last)}"
