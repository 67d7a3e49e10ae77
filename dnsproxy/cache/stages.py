"""Decides why an address is still open after its lease, and until when.

The collector acts on the result, and `why`, `cache list` and the dashboard show it. Nothing here changes any
state. zombies.py explains the rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from dnsproxy.cache.renewals import LIFE

if TYPE_CHECKING:
    from dnsproxy.cache.zombies import Reason, Zombie, Zombies

Stage: TypeAlias = Literal[
    "leased", "in use", "recently used", "unobserved", "sibling in use", "renewed", "awaiting scan", "closing"
]


class Stay(NamedTuple):
    """The stage of a name's address.

    `until` is when the stage ends unless something happens before, in monotonic seconds. It is None if the
    end depends on connections. `cause` is set only for the stage "closing".
    """

    stage: Stage
    until: float | None = None
    cause: Reason | None = None


IN_USE: Final = Stay("in use")
SIBLING_IN_USE: Final = Stay("sibling in use")
AWAITING_SCAN: Final = Stay("awaiting scan")


def stay_of(zombies: Zombies, zombie: Zombie, name: bytes, now: float) -> Stay:
    """Return why one name of a zombie keeps its address open, and until when."""
    renewals = zombies.renewals
    if zombies.is_off:
        return Stay("closing", cause="off")
    if renewals is not None and name in renewals.ended(zombie.address):
        return stay_for_use(zombies, zombie, now, grace=0.0) or Stay("closing", cause="forced")
    return stay_for_use(zombies, zombie, now, zombies.grace) or _stay_while_idle(zombies, zombie, name, now)


def stay_for_use(zombies: Zombies, zombie: Zombie, now: float, grace: float) -> Stay | None:
    """Return the stage that an address has for its own connections, or None if these count as over."""
    passes = zombies.passes
    if not passes.observing:
        end = zombie.last_sign + zombies.unobserved
        return Stay("unobserved", end) if now < end else None
    if passes.seen(zombie) == "live":
        return IN_USE
    end = zombie.last_sign + grace
    if grace and now < end:
        return Stay("recently used", end)
    if passes.previous <= zombie.since:
        return AWAITING_SCAN
    if grace and passes.reads_notes and passes.started_at < end:
        return AWAITING_SCAN  # Only the next pass can tell of a use since the last one.
    return None


def _stay_while_idle(zombies: Zombies, zombie: Zombie, name: bytes, now: float) -> Stay:
    passes, renewals, last_sign = zombies.passes, zombies.renewals, zombie.last_sign
    if zombie.has_live_sibling:
        return SIBLING_IN_USE
    if renewals is not None and now < last_sign + LIFE:
        lost_at = renewals.lost_at(name, zombie.address)
        if lost_at < last_sign:  # A loss before the last lookup or use says nothing about today.
            return Stay("renewed", last_sign + LIFE)
        if passes.observing and passes.started_at < lost_at:
            return AWAITING_SCAN  # A connection may have begun while the question was asked.
    if passes.has_unread_note(zombie):
        return AWAITING_SCAN
    return Stay("closing", cause="idle" if passes.observing else "unobserved")
