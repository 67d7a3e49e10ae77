"""The parts of a stream that a reader has seen, to compare retransmissions with."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from typing import Final

_PIECE: Final = 16  # the memory of a piece, beside its octets


class History:
    """Pieces of a stream, with gaps where it had a body. An upload can have a piece for each small chunk."""

    def __init__(self) -> None:
        self.floor = 0  # the history is complete from this place of the stream on
        self._octets = bytearray()  # of all pieces
        self._forgotten = 0  # octets that have left `_octets`
        # For each piece: where it ends in the stream, and where among all octets that were added.
        self._ends, self._stored_ends = array("q"), array("q")

    @property
    def memory(self) -> int:
        """The octets that it takes."""
        return len(self._octets) + _PIECE * len(self._ends)

    def add(self, place: int, piece: bytes) -> None:
        """Remember the next piece."""
        self._octets += piece
        end, stored_end = place + len(piece), self._forgotten + len(self._octets)
        if self._ends and self._ends[-1] == place:
            self._ends[-1], self._stored_ends[-1] = end, stored_end
        else:
            self._ends.append(end)
            self._stored_ends.append(stored_end)

    def agrees(self, place: int, data: bytes) -> bool:
        """Tell whether some data has the same octets as the pieces that it overlaps."""
        for index in range(bisect_right(self._ends, place), len(self._ends)):
            stored_begin = self._stored_ends[index - 1] if index else self._forgotten
            begin = self._ends[index] - (self._stored_ends[index] - stored_begin)
            low, high = max(place, begin), min(place + len(data), self._ends[index])
            if low >= high:
                break
            shift = stored_begin - self._forgotten - begin  # from a place to an index of `_octets`
            if data[low - place : high - place] != self._octets[low + shift : high + shift]:
                return False
        return True

    def keep_last(self, octets: int) -> None:
        """Forget all but so many octets."""
        if len(self._octets) > octets:
            self._forget(self._forgotten + len(self._octets) - octets)

    def forget_before(self, place: int) -> None:
        """Forget the pieces that end before a place of the stream."""
        if count := bisect_left(self._ends, place):
            self._forget(self._stored_ends[count - 1])

    def _forget(self, stored_end: int) -> None:
        """Forget the octets up to a position among all that were added. It may lie within a piece."""
        last = bisect_left(self._stored_ends, stored_end)
        self.floor = self._ends[last] - (self._stored_ends[last] - stored_end)
        whole = bisect_right(self._stored_ends, stored_end)
        del self._ends[:whole], self._stored_ends[:whole], self._octets[: stored_end - self._forgotten]
        self._forgotten = stored_end
