"""Since when each line of a list is there, so that the record of use needs no row for a line without a use.

The lines that have come with the same version of a list are one *generation*. A policy has one record for
each generation, which counts for all its lines that have no record of their own.
"""

from __future__ import annotations

import json
import secrets
import zlib
from array import array
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules.list_format import Scope, pieces

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.list_table import ListTable
    from dnsproxy.rules.listed import Listed

PREFIX: Final = "list-ages/"  # of the memo of a list, before its path
_BLOCK: Final = 32  # rows that are compared at once
_NUMBER_SIZE: Final = array("I").itemsize


def generation_key(generation: int, *, by_subdomains: bool = False) -> str:
    """Return the key of a generation in the record of use. No entry of a policy has a space."""
    return f"list {generation} subdomains" if by_subdomains else f"list {generation}"


class StoredAges(NamedTuple):
    """A version of a list as the state has it: a line of JSON, and then its compressed rows."""

    value: bytes
    digest: str
    row_count: int
    shapes: list[list[object]]  # the stars and the scope of each kind of row
    generations: list[int]  # each once

    @classmethod
    def read(cls, value: bytes) -> StoredAges:
        """Return the content of a memo. Raises ValueError, TypeError or LookupError if it is damaged."""
        header = json.loads(value.partition(b"\n")[0])
        return cls(value, header["digest"], int(header["rows"]), header["shapes"], header["generations"])

    def rows(self) -> tuple[array[int], array[int], str]:
        """Return the generation and the kind of each row, and the names as lines of a text."""
        octets = memoryview(zlib.decompress(self.value.partition(b"\n")[2]))
        size = self.row_count * _NUMBER_SIZE
        generations, kinds = array("I"), array("I")
        generations.frombytes(octets[:size])
        kinds.frombytes(octets[size : 2 * size])
        return generations, kinds, str(octets[2 * size : -1], "ascii")


class ListAges:
    """The generation of each row of a list. Making it reads all rows, so do that in a thread."""

    def __init__(self, table: ListTable, former: StoredAges | None) -> None:
        self.table = table
        # A counter would start again without its memo, and a new line could then get an old record.
        self.generations = array("I", [secrets.randbits(32)]) * len(table)
        try:
            if former is not None and former.digest == table.digest:
                self.generations, self.stored = former.rows()[0], former
                return
            if former is not None:
                self._inherit(former)
        except (zlib.error, ValueError, LookupError):
            pass  # The lines of a damaged memo count as new, which only delays advice.
        self.stored = self._packed()

    def _inherit(self, former: StoredAges) -> None:
        """Give each row that the former version has too its generation. Its ports may have changed."""
        table, shapes = self.table, self._shapes()
        generations, kinds, text = former.rows()
        names, first = _lines(text), 0
        while block := list(islice(names, _BLOCK)):
            end = first + len(block)
            start = self._place_of(block, kinds[first:end]) if shapes == former.shapes else None
            if start is not None:  # Most blocks are unchanged, which spares a search for each name.
                self.generations[start : start + len(block)] = generations[first:end]
            else:
                for old_row, name in enumerate(block, first):
                    for row in table.names.find(name):
                        if shapes[table.kind_numbers[row]] == former.shapes[kinds[old_row]]:
                            self.generations[row] = generations[old_row]
            first = end

    def _place_of(self, names: list[str], kinds: array[int]) -> int | None:
        """Return the row from which the table has these very rows, if it has them."""
        table = self.table
        for row in table.names.find(names[0]):
            if (
                table.kind_numbers[row : row + len(names)] == kinds
                and table.names.some(row, len(names)) == names
            ):
                return row
        return None

    def _shapes(self) -> list[list[object]]:
        return [[kind.stars, int(kind.scope)] for kind in self.table.kinds]

    def _packed(self) -> StoredAges:
        table = self.table
        header = {
            "digest": table.digest,
            "rows": len(table),
            "shapes": self._shapes(),
            "generations": sorted(set(self.generations)),
        }
        compressor = zlib.compressobj(1)
        parts: Iterable[array[int] | bytearray] = self.generations, table.kind_numbers, table.names.octets
        rows = b"".join(map(compressor.compress, parts)) + compressor.flush()
        return StoredAges.read(json.dumps(header).encode() + b"\n" + rows)

    def key(self, number: int) -> str:
        """Return the key of the record that counts for a pattern of the list."""
        row, is_below = divmod(number, 2)
        # The key `subdomains` may be younger than the line, so its patterns have a record of their own.
        by_subdomains = bool(is_below) and self.table.kind(row).scope is not Scope.DOMAIN
        return generation_key(self.generations[row], by_subdomains=by_subdomains)

    def keys(self, listed: Listed) -> list[str]:
        """Return the keys of all records that an entry with this list needs."""
        keys = [generation_key(generation) for generation in self.stored.generations]
        if listed.subdomains:
            keys += (generation_key(generation, by_subdomains=True) for generation in self.stored.generations)
        return keys


def _lines(text: str) -> Iterator[str]:
    for piece in pieces(text):
        yield from piece.split("\n")
