"""The content of the table `changes`, and how a large state passes through memory in that form.

As Python objects, rows take five times the memory of their packed form. Python returns memory to the kernel
only in arenas that are completely free, and whatever the daemon creates in the meantime lies between the
rows. A daemon that had all rows as objects for one moment would therefore keep most of that memory for good.
So it unpacks one endpoint at a time when it starts, and packs a whole batch while it gathers the rows.
"""

from __future__ import annotations

import marshal
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.state.journal import KEY_COLUMNS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from dnsproxy.state.journal import Batch, Row, Stored

PIECE: Final = 1_000  # changed names or addresses in one row, packed in a quarter of a millisecond
FORMAT: Final = 4  # of `marshal`; every Python from 3.4 on reads it
FLAT_FORMAT: Final = 2  # does not look for repeated objects, which holds the GIL long for 160,000 names

RowsByKey: TypeAlias = "dict[Row, list[Row]]"  # The first column of a key is its endpoint.


def pack(batch: Batch) -> Iterator[bytes]:
    """Yield the pieces of a batch. Each has a table's name, the endpoints that it clears, and its changes."""
    for table, changes in batch.tables.items():
        cleared = changes.cleared
        if changes.packed:
            # Clearing has to come first, or it would remove the rows that were packed early.
            yield _piece(table, cleared, {})
            yield from changes.packed
            cleared = []
        remaining = iter(changes.rows.items())
        while (rows := dict(islice(remaining, PIECE))) or cleared:
            yield _piece(table, cleared, rows)
            cleared = []


def pack_early(batch: Batch) -> None:
    """Replace the rows that a whole batch has gathered so far by their packed form, if they are many.

    The journal cannot take packed rows back. It need not, because a whole batch that was not written is
    followed by another whole one.
    """
    for table, changes in batch.tables.items():
        if len(changes.rows) >= PIECE // 2:
            changes.packed.append(_piece(table, [], changes.rows))
            changes.rows = {}


def replay(pieces: Iterable[bytes], earlier: Stored | None = None) -> dict[str, PackedTable]:
    """Return the tables that result from pieces, the oldest first. They follow those of an `earlier` load."""
    earlier_tables = earlier.tables if earlier else {}
    tables = {table: PackedTable(table, earlier_tables.get(table, ())) for table in KEY_COLUMNS}
    for piece in pieces:
        table, cleared, rows = marshal.loads(piece)
        tables[table].apply(piece, cleared, rows)
    return tables


def omit_earlier_rows(stored: Stored, has_them: Callable[[str], bool]) -> None:
    """Leave only the rows that are new since the earlier load, for each endpoint that has the others."""
    for table in stored.tables.values():
        if isinstance(table, PackedTable):
            table.earlier = {key: pieces for key, pieces in table.earlier.items() if not has_them(key)}


class PackedTable:
    """The rows of one table, sorted by endpoint. An iteration unpacks those of one endpoint at a time."""

    def __init__(self, name: str, earlier: Iterable[Row] = ()) -> None:
        self._name = name
        self._pieces: dict[str, list[bytes]] = {}  # by endpoint, the oldest first
        # These pieces come before them. They are from the table of an earlier load, which stays as it is.
        self.earlier = dict(earlier._pieces) if isinstance(earlier, PackedTable) else {}  # noqa: SLF001

    def apply(self, piece: bytes, cleared: Iterable[str], rows: RowsByKey) -> None:
        """Add a piece. `cleared` and `rows` are its content, which is not kept."""
        for endpoint in cleared:
            self._pieces.pop(endpoint, None)
            self.earlier.pop(endpoint, None)
        by_endpoint: dict[str, RowsByKey] = {key[0]: {} for key in rows}
        if len(by_endpoint) == 1:
            # This is most of a large state, and packing it again would delay the start.
            (endpoint,) = by_endpoint
            self._pieces.setdefault(endpoint, []).append(piece)
            return
        for key, rows_of_key in rows.items():
            by_endpoint[key[0]][key] = rows_of_key
        for endpoint, own_rows in by_endpoint.items():
            self._pieces.setdefault(endpoint, []).append(_piece(self._name, [], own_rows))

    def __iter__(self) -> Iterator[Row]:
        for endpoint in sorted({*self.earlier, *self._pieces}):
            latest: RowsByKey = {}
            for piece in chain(self.earlier.get(endpoint, ()), self._pieces.get(endpoint, ())):
                _table, _cleared, rows = marshal.loads(piece)
                latest.update(rows)
            yield from chain.from_iterable(latest.values())


def _piece(table: str, cleared: list[str], rows: RowsByKey) -> bytes:
    return marshal.dumps((table, cleared, rows), FLAT_FORMAT if table == "zombies" else FORMAT)
