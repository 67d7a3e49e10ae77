"""The last queries of each client behind a wide endpoint, by which a person recognises the device."""

from __future__ import annotations

from collections import Counter, deque
from typing import Final

HEADER: Final = 12  # octets before the name in a query
CLIENTS: Final = 1_024
QUERIES: Final = 64  # of each client


class Activity:
    """Queries are kept as they came and read only on demand, so a cached reply pays for one append."""

    __slots__ = ("last", "queries")

    def __init__(self) -> None:
        self.last = 0.0
        self.queries: deque[bytes] = deque(maxlen=QUERIES)

    def names(self) -> Counter[bytes]:
        """Count the names in the queries."""
        return Counter(_name(query) for query in self.queries)


def _name(query: bytes) -> bytes:
    end = HEADER
    while query[end]:
        end += query[end] + 1
    return query[HEADER : end + 1].lower()
