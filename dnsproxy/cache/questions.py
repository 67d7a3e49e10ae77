"""The questions of renewals, and a collection that holds very many of them in little memory.

After a start, all idle names are due at once. An object for each question would take 64 octets, which Python
does not return to the kernel afterwards. So a collection has only the names, which the zombies have anyway.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

SIZES: Final = 4, 16  # of an address. Each is a bit of its own, so one number can stand for both.


class Question(NamedTuple):
    """A wire name, and the length of the addresses to ask for: 4 or 16."""

    name: bytes
    size: int


class Questions:
    """A set of questions. They are in the order in which their names came, and IPv4 is before IPv6."""

    __slots__ = ("_removed", "_sizes")

    def __init__(self) -> None:
        self._sizes: dict[bytes, int] = {}  # for each name, the sum of the sizes to ask for
        self._removed = 0  # the number of names that have left this dict

    def __bool__(self) -> bool:
        return bool(self._sizes)

    def __contains__(self, question: Question) -> bool:
        return bool(self._sizes.get(question.name, 0) & question.size)

    def __iter__(self) -> Iterator[Question]:
        for name, sizes in self._sizes.items():
            for size in SIZES:
                if sizes & size:
                    yield Question(name, size)

    def add(self, question: Question) -> None:
        """Add a question, unless it is here."""
        name, size = question
        self._sizes[name] = self._sizes.get(name, 0) | size

    def discard(self, question: Question) -> None:
        """Remove a question, if it is here."""
        name, size = question
        sizes = self._sizes.get(name, 0)
        if not sizes & size:
            return
        if sizes != size:  # The name still has its question for the other IP version.
            self._sizes[name] = sizes - size
            return
        del self._sizes[name]
        self._removed += 1
        # A dict keeps the memory of its former keys, so it is copied when most of them have gone.
        if self._removed > len(self._sizes):
            self._sizes, self._removed = dict(self._sizes), 0
