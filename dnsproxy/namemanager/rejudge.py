"""The signal that live connections may have lost their permission, and whose."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from dnsproxy.rules.snapshot import InForce

MOST: Final = 1_000  # More keys count as all endpoints. Without a firewall, nobody would ever take them.


class Rejudge(asyncio.Event):
    """An event that also collects the keys of the endpoints that it is about."""

    def __init__(self) -> None:
        super().__init__()
        self._keys: frozenset[str] | None = frozenset()
        # This is called with the former and the new rules whenever the kernel has got other chains.
        self.on_switch: Callable[[InForce, InForce], None] = lambda _before, _after: None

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
