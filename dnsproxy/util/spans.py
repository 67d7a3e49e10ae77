"""Sets of whole numbers, such as ports or addresses, as sorted spans that neither overlap nor touch."""

from __future__ import annotations

from bisect import bisect_left
from operator import itemgetter
from typing import TYPE_CHECKING, Generic, TypeAlias, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from ipaddress import IPv4Network, IPv6Network

    Network: TypeAlias = IPv4Network | IPv6Network

Span: TypeAlias = tuple[int, int]  # the first and the last number
Spans: TypeAlias = tuple[Span, ...]

_T = TypeVar("_T")
_last = itemgetter(1)


def union(spans: Iterable[Span]) -> Spans:
    """Sort any spans, and join those that overlap or touch."""
    joined: list[Span] = []
    for first, last in sorted(spans):
        if joined and first <= joined[-1][1] + 1:
            joined[-1] = joined[-1][0], max(joined[-1][1], last)
        else:
            joined.append((first, last))
    return tuple(joined)


def subtract(spans: Spans, holes: Spans) -> Spans:
    """Return the numbers of `spans` that are not in `holes`."""
    remaining: list[Span] = []
    for first, last in spans:
        start, position = first, bisect_left(holes, first, key=_last)
        while position < len(holes) and holes[position][0] <= last:
            hole_first, hole_last = holes[position]
            if start < hole_first:
                remaining.append((start, hole_first - 1))
            start, position = hole_last + 1, position + 1
        if start <= last:
            remaining.append((start, last))
    return tuple(remaining)


def contains(spans: Spans, number: int) -> bool:
    """Tell whether a number is in one of the spans."""
    position = bisect_left(spans, number, key=_last)
    return position < len(spans) and spans[position][0] <= number


def blocks(spans: Spans, bits: int, step: int = 1) -> list[tuple[int, int]]:
    """Cut spans of numbers with so many `bits` into prefixes, each as its first number and its mask.

    The lengths of the prefixes are multiples of `step`.
    """
    prefixes = []
    for first, last in spans:
        start = first
        while start <= last:
            free_bits = (last - start + 1).bit_length() - 1
            if start:  # a prefix starts at a multiple of its size
                free_bits = min(free_bits, (start & -start).bit_length() - 1)
            size = 1 << free_bits - free_bits % step
            prefixes.append((start, (1 << bits) - size))
            start += size
    return prefixes


def count_blocks(spans: Spans, step: int = 1) -> int:
    """Return the length of `blocks`, without making them."""
    count = 0
    for first, last in spans:
        start, end = first, last + 1  # in blocks of the present size
        while start < end:
            # The next size covers the middle, and leaves the two ends to this one.
            inner_start, inner_end = -(-start >> step), end >> step
            count += end - start - (max(inner_end - inner_start, 0) << step)
            start, end = inner_start, inner_end
    return count


def address_spans(networks: Iterable[tuple[Network, Sequence[Network]]], version: int) -> Spans:
    """Return the addresses of one family in some networks, each without its exceptions of that family."""
    addresses: list[Span] = []
    for network, exceptions in networks:
        if network.version != version:
            continue
        if exceptions:
            holes = union(_span(hole) for hole in exceptions if hole.version == version)
            addresses += subtract((_span(network),), holes)
        else:
            addresses.append(_span(network))
    return union(addresses)


def _span(network: Network) -> Span:
    first = int(network.network_address)
    return first, first + (1 << network.max_prefixlen - network.prefixlen) - 1


class PrefixIndex(Generic[_T]):
    """Values for sets of numbers with so many `bits`. A search takes at most one step for each bit."""

    def __init__(self, bits: int) -> None:
        self._bits = bits
        self._by_mask: dict[int, dict[int, list[_T]]] = {}

    def add(self, spans: Spans, value: _T) -> None:
        """Add a value for some numbers."""
        for first, mask in blocks(spans, self._bits):
            self._by_mask.setdefault(mask, {}).setdefault(first, []).append(value)

    def around(self, first: int, length: int) -> Iterator[tuple[tuple[int, int], list[_T]]]:
        """Yield the blocks that contain a whole prefix, each with its values in the order of their adding."""
        for mask, values in self._by_mask.items():
            if mask.bit_count() <= length and (start := first & mask) in values:
                yield (start, mask), values[start]
