"""What we have measured of one upstream server: how long it takes, and how often a probe fails.

All answers tell how long a query usually takes. But a client can ask for slow names, so servers are compared
only by our own probes.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

_ANSWERS: Final = 15  # the latest ones, which count
_PROBES: Final = 8  # likewise
_CREEP: Final = 0.001  # seconds by which each slower answer raises the shortest time
_LOSS_SECONDS: Final = 0.2  # about what a client loses by a failed attempt, until the next server answers
_HANDSHAKE_TRIPS: Final = 4  # round trips for a probe on a new connection with TLS 1.2


@dataclass(slots=True)
class _SentProbe:
    ident: bytes
    sent_at: float
    seconds: float | None = None  # until its reply; None without one
    got_error: bool = False


class RoundTrips:
    """The latest measurements of one server. All times are seconds."""

    def __init__(self) -> None:
        self._answers: deque[float] = deque(maxlen=_ANSWERS)
        self.shortest = inf  # of its answers; only hundreds of slow ones in a row raise it much
        self._probes: deque[_SentProbe] = deque(maxlen=_PROBES)

    @property
    def usual(self) -> float | None:
        """The median time of the latest answers, or None before the first one."""
        return _median(self._answers)

    @property
    def probed(self) -> float | None:
        """The same for the answers to our probes alone."""
        times = [probe.seconds for probe in self._probes if probe.seconds is not None and not probe.got_error]
        return _median(times)

    @property
    def awaits_probe(self) -> bool:
        """Whether the last probe has got no reply so far."""
        return bool(self._probes) and self._probes[-1].seconds is None

    def has_lost_last_probe(self, now: float) -> bool:
        """Tell whether the reply to the last probe is long overdue."""
        return self.awaits_probe and now - self._probes[-1].sent_at > self._probe_timeout()

    def expected_wait(self, now: float) -> float:
        """Estimate a client's wait from the probes. It is infinite if none of them was answered."""
        round_trip = self.probed
        if round_trip is None:
            return inf
        timeout = self._probe_timeout()
        answers = failures = 0
        for probe in self._probes:
            waited = now - probe.sent_at if probe.seconds is None else probe.seconds
            if probe.got_error or waited > timeout:
                failures += 1
            elif probe.seconds is not None:
                answers += 1
        failures_per_answer = failures / answers  # At least the median is an answer in time.
        return round_trip + failures_per_answer * (round_trip + _LOSS_SECONDS)

    def note_answer(self, seconds: float) -> None:
        """Note how long an answer has taken. A quick error is no answer."""
        self._answers.append(seconds)
        if seconds < self.shortest:
            self.shortest = seconds
        else:
            self.shortest += _CREEP

    def note_probe(self, ident: bytes, now: float) -> None:
        """Note that a probe with this ID has left."""
        self._probes.append(_SentProbe(ident, now))

    def note_probe_reply(self, ident: bytes, now: float, *, connected_at: float, with_error: bool) -> None:
        """Note the reply to a probe. Its wait for a new connection does not count."""
        for probe in self._probes:
            if probe.ident == ident and probe.seconds is None:
                probe.seconds = now - max(probe.sent_at, connected_at)
                probe.got_error = with_error
                if not with_error:
                    self.note_answer(probe.seconds)

    def clear(self) -> None:
        """Forget all measurements, because the way to the server has changed."""
        self._answers.clear()
        self.shortest = inf
        self._probes.clear()

    def _probe_timeout(self) -> float:
        """Return after how long a probe counts as lost, even if its reply still comes."""
        round_trip = self.probed
        return 1.0 if round_trip is None else _LOSS_SECONDS + _HANDSHAKE_TRIPS * round_trip


def _median(values: Collection[float]) -> float | None:
    if not values:
        return None
    # The module `statistics` would add `decimal` and `fractions` to each start.
    middle = sorted(values)[(len(values) - 1) // 2]
    # The loop's clock has whole milliseconds, so it can lag behind that of the daemon's own lookups.
    return max(0.0, round(middle, 3))
