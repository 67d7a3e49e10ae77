"""Lets equal values share one object. Use `share` instead of `sys.intern`, which leaks on some Pythons."""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

RECENT: Final = 10_000  # texts that are remembered where interning leaks; they take about 2 MB


def _interning_leaks() -> bool:
    """Tell whether this Python never frees an interned text, as the 3.12.3 of Ubuntu 24.04 does."""
    # The text is put together at run time, because a constant may be immortal on any Python.
    text = sys.intern(f"a text of {__name__}")  # noqa: TID251 - this is the test
    # An immortal object reports a billion references or more.
    return sys.getrefcount(text) > 1_000_000


@lru_cache(maxsize=RECENT)
def _first_of_recent(text: str) -> str:
    """Return the first of the equal texts that were passed recently."""
    if not isinstance(text, str):
        # Callers pass values from JSON, and must get the same error as from `sys.intern`.
        raise TypeError(f"expected a text, not {type(text).__name__}")
    return text


share: Final[Callable[[str], str]] = _first_of_recent if _interning_leaks() else sys.intern  # noqa: TID251


@lru_cache(1_024)
def shared_second(second: int) -> float:
    """Return a time in whole seconds as the same object that recent callers have got for it."""
    return float(second)
