"""How soon a record tries again while the network comes up.

After a start or a change of this host's addresses, the route, DNS, the IPv6 prefix and the right time arrive
one after another, and most of them without an event. So a record polls for a while. Nothing here lets a
request leave earlier than `plan.py` allows.

A host behind a router gets no event at all when the line returns, so it also polls while the line is down.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from dnsproxy.dyndns import plan
from dnsproxy.dyndns.outcomes import Known, Unavailable, Why

if TYPE_CHECKING:
    from dnsproxy.dyndns.outcomes import Found
    from dnsproxy.dyndns.plan import Target

# All in seconds.
POLLING_PERIOD: Final = 600.0  # after a change; a modem can need minutes to connect
POLL_INTERVAL: Final = 2.0
CONNECT_INTERVAL: Final = 10.0  # the longest pause between two connections to the provider in that period
SECOND_LOOK: Final = 5.0  # after a change; a new IPv6 address is usable only after duplicate detection
FAMILY_WAIT: Final = 10.0  # for the other family's new address, so that one update can have both
OFFLINE_INTERVAL: Final = 4.0  # between two searches while the line is down
OFFLINE_PERIOD: Final = plan.DAY  # A source that is unreachable for longer is probably mistyped or blocked.


class Pacing:
    """The pauses of one record. Until the first `network_changed`, it does not poll."""

    def __init__(self) -> None:
        self._changed_at = -inf
        self._failures = 0  # in a row, since the polling period
        self._unsent = 0  # attempts in the polling period
        self._family_deadline: float | None = None
        self._offline_since: float | None = None

    def network_changed(self, now: float) -> None:
        """Forget the failures, and begin a polling period."""
        self._changed_at = now
        self.succeeded()

    def track_line(self, now: float, *, offline: bool) -> bool:
        """Take note of a search. Return whether the line has just returned, which begins a polling period."""
        if self._changed_at == -inf:  # This record does not poll.
            return False
        if offline and self._offline_since is None:
            self._offline_since = now
        elif not offline and self._offline_since is not None:
            self._offline_since = None
            self.network_changed(now)
            return True
        return False

    def succeeded(self) -> None:
        """Let the next failure begin with the shortest pause."""
        self._failures = self._unsent = 0

    def is_polling(self, now: float) -> bool:
        """Tell whether the network may still be coming up."""
        return now < self._changed_at + POLLING_PERIOD

    def after_failed_search(self, interval: float, now: float, *, online: bool = False) -> float:
        """Return the time of the next pass. If the line is `online`, there is nothing to poll for."""
        self.end_family_wait()
        if self.is_polling(now) and not online:
            return now + POLL_INTERVAL
        if self._offline_since is not None and now < self._offline_since + OFFLINE_PERIOD:
            return now + OFFLINE_INTERVAL
        return self._back_off(interval, now)

    def after_unsent_request(self, interval: float, now: float) -> float:
        """Return the time of the next pass after an attempt that did not reach the provider."""
        if self.is_polling(now):
            self._unsent += 1
            return now + min(POLL_INTERVAL * self._unsent, CONNECT_INTERVAL)
        return self._back_off(interval, now)

    def _back_off(self, interval: float, now: float) -> float:
        self._failures += 1
        return plan.retry_check(self._failures, interval, now)

    def wait_for_family(self, now: float) -> float | None:
        """Return when to search for the other address family again, or None if its time is over."""
        if self._family_deadline is None:
            self._family_deadline = now + FAMILY_WAIT
        if now >= self._family_deadline:
            return None
        return min(now + POLL_INTERVAL, self._family_deadline)

    def end_family_wait(self) -> None:
        """Let the next change of address have a wait of its own."""
        self._family_deadline = None


def family_may_follow(found: Found, accepted: Target | None) -> bool:
    """Tell whether only one family has a new address, although the other one is likely to get one too."""
    findings = {4: found.ipv4, 16: found.ipv6}  # by the length of an address
    if accepted is None:  # Before the first update, a family that was not found may just be late.
        return any(
            isinstance(each, Unavailable) and each.why is not Why.REJECTED for each in findings.values()
        )
    # After a reconnect, the old IPv6 address often stays on the interface until the new prefix arrives.
    unchanged = []
    for length, finding in findings.items():
        if not isinstance(finding, Known) or finding.address in accepted.packed:
            unchanged.append(length)
    # A family that was never published is not worth waiting for.
    return len(unchanged) == 1 and unchanged[0] in accepted.by_length
