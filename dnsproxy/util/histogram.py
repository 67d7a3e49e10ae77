"""A histogram that is fast enough to count every answer."""

from __future__ import annotations

from bisect import bisect_left


class Histogram:
    """The number of values in each bucket.

    `bounds` are the upper bounds of the buckets, ascending. A value equal to a bound is in its bucket, as in
    Prometheus (`le`). The last of the `counts` is for values above all bounds. `sum` is the sum of all
    values.
    """

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        """Count one value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value
