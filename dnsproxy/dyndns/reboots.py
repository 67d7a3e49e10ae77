"""How much time has provably passed since a state was stored in an earlier boot.

The limits for requests must not end early because the wall clock has jumped. So only two things count:

- Uptime. While a limit runs, the state is stored again from time to time, and so records how much of the
  limit had passed before the power was cut.
- The time that the machine was off, if the clock was synchronised both before and after it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnsproxy.dyndns.plan import DAY, FORCE_SPACING, SPACING

if TYPE_CHECKING:
    from dnsproxy.dyndns.plan import Clock, RecordState

SPACING_CHECKPOINT: Final = 30.0  # seconds between two writes while the spacing runs
LONG_CHECKPOINT: Final = 600.0  # the same for the limits that last for hours, to spare SD cards


def proven_uptime(written: Clock, clock: Clock, started: float) -> float:
    """Return the seconds of this boot that came after `written`. This process has run since `started`."""
    # A system container gets a new boot ID at each start, but has the monotonic clock of its host.
    # So the uptime before this process counts only as far as the wall clock agrees.
    return max(clock.now - started, min(clock.now, clock.wall - written.wall))


def next_checkpoint(state: RecordState, stored_at: float) -> float | None:
    """Return when an unchanged state is stored again. None: all limits had ended when it was stored."""
    if state.attempt_at is not None and stored_at < state.attempt_at + SPACING:
        return stored_at + SPACING_CHECKPOINT
    ends = [time + DAY for time in (*state.nochg, *state.returns)]
    if state.hold is not None and state.hold.until is not None:
        ends.append(state.hold.until)
    if state.forced_at is not None:
        ends.append(state.forced_at + FORCE_SPACING)
    if all(stored_at >= end for end in ends):
        return None
    if stored_at < SPACING:  # The boot is young. Without these writes, no hold would end in a reboot loop.
        return stored_at + SPACING_CHECKPOINT
    return stored_at + LONG_CHECKPOINT


def with_downtime(state: RecordState, seconds: float, started: float) -> RecordState:
    """Count `seconds` of downtime towards the limits that began before this process `started`."""

    def aged(time: float) -> float:
        return time - seconds if time <= started else time

    state = replace(state, nochg=tuple(map(aged, state.nochg)), returns=tuple(map(aged, state.returns)))
    if state.attempt_at is not None:
        state = replace(state, attempt_at=aged(state.attempt_at))
    if state.forced_at is not None:
        state = replace(state, forced_at=aged(state.forced_at))
    hold = state.hold
    if hold is not None and hold.until is not None and hold.since <= started:
        state = replace(state, hold=replace(hold, since=hold.since - seconds, until=hold.until - seconds))
    return state
