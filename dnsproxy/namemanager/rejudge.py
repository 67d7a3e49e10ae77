"""The signal that live connections may have lost their permission, and whose."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

MOST: Final = 1_000  # keys that are kept; without a firewall, nobody takes them


class Rejudge(asyncio.Event):
    """An event that also collects the keys of the endpoints that it is about."""

    def __init__(self) -> None:
        super().__init__()
        self._keys: frozenset[str] | None = frozenset()

    def set(self) -> None:
        """Have the connections of all endpoints judged again."""
        self._keys = None
        super().set()

    def set_for(self, keys: Iterable[str]) -> None:
        """Have the connections of some endpoints judged again."""
        if self._keys is not None:
            self._keys = self._keys.union(keys) if len(self._keys) < MOST else None
        super().set()

    def take(self) -> frozenset[str] | None:
        """Clear the event and return its keys; None stands for all endpoints."""
        keys, self._keys = self._keys, frozenset()
        self.clear()
        return keys
