"""How fast the daemon may send its own queries to one server (docs/design/lifetimes.md).

A server that limits its clients sees all endpoints as one, so our queries could use up the limit for them.
"""

from __future__ import annotations

from math import ceil, inf
from typing import Final

RATE: Final = 10  # queries a second, those of clients included. Pi-hole allows 1,000 a minute.
MOST_DEBT: Final = 60 * RATE  # A burst of the clients holds our queries back for a minute at most.
BURST: Final = 200  # queries by which warm-up may get ahead of RATE
CATCH_UP: Final = 7_200.0  # seconds in which waiting renewals are sent, even if that takes more than RATE
SAMPLE: Final = 10  # queries, at least, by which the share of failures is judged
REST: Final = 60.0  # seconds after failures during which we send one query a second
RECOVERY: Final = 3_600.0  # seconds in which a lowered rate rises by one query a second


class Pace:
    """`sent` counts everybody's queries to the server, and `failed` those that it has refused or ignored."""

    def __init__(self) -> None:
        self.sent = 0
        self.failed = 0
        # Each query takes a token, and RATE tokens come back in a second. The count can be negative.
        self._tokens = float(RATE)
        self._updated_at = -inf
        self._counted = 0  # the part of `sent` that has taken its tokens
        self._sample_start = 0  # the value of `sent` when `failed` was last reset
        self._wanted = RATE  # the rate that we last aimed at
        self._ceiling = inf  # the highest rate that we use; only failures lower it
        self._rests_until = -inf

    def allowance(self, now: float, backlog: int) -> int:
        """Return how many renewals may be sent in this second, if `backlog` have to be worked off."""
        self._update(now)
        needed = ceil(backlog / CATCH_UP)
        self._wanted = max(RATE, needed)
        if now < self._rests_until:
            return 1
        rate = min(max(self._tokens, needed), self._ceiling)
        return max(1, int(rate))

    def pause(self, now: float) -> float:
        """Return the seconds that warm-up has to wait after a query. Renewals get what it leaves."""
        self._update(now)
        if now < self._rests_until:
            return 1.0
        # After its first burst, warm-up slows down to half of RATE.
        return max(1 / self._ceiling, 2 / RATE if self._tokens < -BURST else 0.0)

    def _update(self, now: float) -> None:
        """Take the tokens for the queries since the last call, and slow down if many have failed."""
        elapsed, self._updated_at = now - self._updated_at, now
        tokens = self._tokens + elapsed * RATE - (self.sent - self._counted)
        self._tokens, self._counted = max(-MOST_DEBT, min(tokens, RATE)), self.sent
        self._ceiling += elapsed / RECOVERY
        sample = self.sent - self._sample_start
        was_idle = elapsed > REST  # Then our queries have not caused the failures.
        if sample < SAMPLE and not was_idle:
            return
        if 4 * self.failed >= sample and not was_idle:  # A quarter of the queries have failed.
            if now >= self._rests_until:  # One outage lowers the rate once, however long it lasts.
                self._ceiling = max(1.0, min(self._ceiling, self._wanted) / 2)
            self._rests_until = now + REST
        self._sample_start, self.failed = self.sent, 0
