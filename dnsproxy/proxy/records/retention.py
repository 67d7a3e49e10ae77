"""How long the record of refusals and audits is kept, also if the wall clock is wrong at a start."""

from __future__ import annotations

from typing import Final

KEPT: Final = 7 * 86_400.0  # seconds since an entry was seen last; one from audit mode stays longer
AUDIT_KEPT: Final = 30 * 86_400.0  # seconds; an audit of a week needs its first day for some days longer
IMPLAUSIBLE_AGE: Final = 180 * 86_400.0


def restored_time(stored: float, offset: float, now: float) -> float:
    """Return the monotonic time at which a stored entry was last seen. `offset` is wall minus monotonic."""
    moment = stored - offset
    if now - moment > IMPLAUSIBLE_AGE:
        # The wall clock is probably ahead. At this age an audit stays, and no old refusal counts as recent.
        return now - KEPT
    return min(moment, now)  # The wall clock may have been set back.
