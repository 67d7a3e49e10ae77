"""The budget of each endpoint for the queries that leave this host (docs/design/queries.md).

A query costs as many bytes as it takes to describe it. QUERY_COST bytes hold its type (16 bits), the flags
RD, CD and DO, whether its name is new, and 12 bits for the length of a new name or the position of a known
one. A new name costs its length on top. So the bytes that an endpoint has paid are an upper bound for the
data in its paid queries.
"""

from __future__ import annotations

from collections import OrderedDict
from math import inf
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.policy import Grants, Verdict

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import View

QUERY_COST: Final = 4
KNOWN_NAMES: Final = 4_096  # as many as 12 bits can tell apart
REFILL_SECONDS: Final = 3_600.0
ADDRESS_TYPES: Final = (1, 28, 65)  # A, AAAA and HTTPS, which a client needs for a connection

USED_UP: Final = "the endpoint has used up its DNS budget"
OVER_BUDGET: Final = Verdict(False, None, USED_UP, Grants(), cnames=False)
AUDITED_OVER_BUDGET: Final = Verdict(False, None, USED_UP, Grants(), cnames=False, audited=True)


def is_free(view: View, name: bytes, qtype: int) -> bool:
    """Tell whether a query costs nothing: it stays in the cluster, or the policy has chosen its name."""
    if view.limits is not None and view.limits.is_in_cluster(name):
        return True
    return qtype in ADDRESS_TYPES and view.spells_out(name)


class Bucket:
    """The bytes that one endpoint may still spend. `refused_at` is when it last had too few.

    It keeps what was spent, and not what is left. So a larger budget adds the difference, and nothing more.
    """

    __slots__ = ("_names", "_spent", "_updated_at", "refused_at", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.refused_at = -inf
        self._spent = 0.0
        self._updated_at = -inf
        self._names: OrderedDict[bytes, None] = OrderedDict()  # the last one that was paid for is at the end

    def resize(self, size: int) -> None:
        """Change the size of the budget. After an increase, an earlier refusal no longer counts."""
        if size > self.size:
            self.refused_at = -inf
        self.size = size

    def left(self, now: float) -> float:
        """Return the bytes that can be spent now."""
        refilled = max(0.0, now - self._updated_at) * self.size / REFILL_SECONDS
        return min(self.size, max(0.0, self.size - self._spent) + refilled)

    def cost(self, name: bytes) -> int:
        """Return the bytes that a query for a wire name costs."""
        return QUERY_COST if name in self._names else QUERY_COST + len(name)

    def can_pay(self, name: bytes, now: float) -> bool:
        """Tell whether enough bytes are left for a query."""
        return self.cost(name) <= self.left(now)

    def can_spare(self, name: bytes, now: float) -> bool:
        """Tell whether to refresh a cached answer. Only new names may use the last half of the budget."""
        is_repeat = name in self._names
        return self.left(now) >= self.size / 2 if is_repeat else self.can_pay(name, now)

    def pay(self, name: bytes, now: float) -> int:
        """Pay for a query, and return its cost."""
        cost = self.cost(name)
        self._spent = self.size - self.left(now) + cost
        self._updated_at = max(now, self._updated_at)
        self._names[name] = None
        self._names.move_to_end(name)
        if len(self._names) > KNOWN_NAMES:
            self._names.popitem(last=False)
        return cost


class Budgets:
    """The buckets by the keys of their endpoints. They outlive the rules, so a reload refills nothing."""

    def __init__(self) -> None:
        self.buckets: dict[str, Bucket] = {}
        self.paid = 0  # bytes, by all endpoints since the start
        self._removed: set[str] = set()  # endpoints that may come back with the next reload
        self._last_payment = -inf

    def bucket(self, view: View) -> Bucket | None:
        """Return the bucket that pays for the queries of a view; None if they cost nothing."""
        if view.limits is None or view.limits.budget is None:
            return None
        key = view.endpoint.key
        if key not in self.buckets:
            self.buckets[key] = Bucket(view.limits.budget)
        self.buckets[key].resize(view.limits.budget)
        self._removed.discard(key)
        return self.buckets[key]

    def pay(self, bucket: Bucket, name: bytes, now: float) -> None:
        """Have a bucket pay for a query that is sent."""
        self.paid += bucket.pay(name, now)
        self._last_payment = now

    def remove(self, endpoints: Iterable[Endpoint]) -> None:
        """Drop the buckets of removed pods and containers at once, and those of others when they are full."""
        for endpoint in endpoints:
            if endpoint.managed:
                self.buckets.pop(endpoint.key, None)
                self._removed.discard(endpoint.key)
            elif endpoint.key in self.buckets:
                self._removed.add(endpoint.key)
        # An endpoint that comes back would get a full bucket, so its old one stays until it has refilled.
        for key in list(self._removed):
            if self.buckets[key].left(self._last_payment) == self.buckets[key].size:
                del self.buckets[key]
                self._removed.remove(key)
