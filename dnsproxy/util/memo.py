"""Limits the dicts in which results are remembered, since clients can fill them with their queries."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterator

MAX_REMEMBERED = 100_000  # a policy's verdicts, views and grants: 30 MB, enough for a busy host
_SMALL_MEMO = 100  # entries up to which `drop_large` leaves a memo alone

T = TypeVar("T")


class BoundedMemo:
    """One limit for the entries of many dicts. When it is reached, all of them are emptied."""

    def __init__(self, limit: int = MAX_REMEMBERED) -> None:
        self.limit = limit  # 0 after `close`
        self.count = 0  # the entries of all dicts together
        self._filled: dict[int, dict[Any, Any]] = {}  # the dicts that have got entries, by their `id`

    def put(self, memo: dict[Any, T], key: object, value: T) -> T:
        """Put a value into one of the dicts, and return it."""
        if self.count >= self.limit:
            self._empty()
        if not self.limit:  # After `close`, nothing is stored.
            return value
        if not memo:  # A dict that has entries is registered already.
            self._filled[id(memo)] = memo
        memo[key] = value
        self.count += 1
        return value

    def pop(self, memo: dict[Any, T], key: object) -> T:
        """Take an entry out of one of the dicts, and return its value."""
        self.count -= 1
        return memo.pop(key)

    def drop(self, memo: dict[Any, Any]) -> None:
        """Empty one of the dicts, and drop our reference to it."""
        self.count -= len(memo)
        self._filled.pop(id(memo), None)
        memo.clear()

    def drop_large(self) -> Iterator[None]:
        """Empty the dicts that have grown with the names of queries. Yield after each, to allow a pause."""
        for memo in list(self._filled.values()):
            if len(memo) > _SMALL_MEMO:
                self.drop(memo)
                yield

    def close(self) -> None:
        """Empty all dicts, and keep them empty."""
        self.limit = 0
        self._empty()

    def _empty(self) -> None:
        # Clearing one dict can free the owners of others, whose `MemoFinalizer` then changes `_filled`.
        while self._filled:
            _, filled = self._filled.popitem()
            filled.clear()
        self.count = 0


class MemoFinalizer:
    """Drops a dict from a `BoundedMemo` when the owner of both the dict and this object is freed.

    The policy cannot do that when it discards a view, because queries and events that are under way
    still fill it. `weakref.finalize` would keep the memo alive, and through it the owner.
    """

    __slots__ = ("_entries", "_memo")

    def __init__(self, memo: BoundedMemo, entries: dict[Any, Any]) -> None:
        self._memo = memo
        self._entries = entries

    def __del__(self) -> None:
        self._memo.drop(self._entries)
