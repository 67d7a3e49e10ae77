"""Keeps track of the zombies that need a look, so that rounds and passes can leave the others alone."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.cache.passes import Zombie

SLOT: Final = 600  # seconds of wake-up times that share a dict; one for each would take more memory


class SleepSchedule:
    """Each zombie of an endpoint is either `awake`, or asleep until its `wakes_at`."""

    def __init__(self) -> None:
        self.awake: dict[Zombie, None] = {}
        self._asleep: dict[int, dict[Zombie, None]] = {}

    def wake(self, zombie: Zombie) -> None:
        """Have the next pass and the next round look at a zombie."""
        if zombie not in self.awake:
            self.remove(zombie)
            self.awake[zombie] = None

    def sleep(self, zombie: Zombie, until: float) -> None:
        """Leave a zombie alone until a time. With infinity, only `wake` ends its sleep."""
        self.remove(zombie)
        zombie.wakes_at = until
        if until != inf:
            self._asleep.setdefault(int(until // SLOT), {})[zombie] = None

    def remove(self, zombie: Zombie) -> None:
        """Forget a zombie."""
        self.awake.pop(zombie, None)
        if zombie.wakes_at != inf:
            slot = int(zombie.wakes_at // SLOT)
            del self._asleep[slot][zombie]
            if not self._asleep[slot]:
                del self._asleep[slot]
            zombie.wakes_at = inf

    def due(self, now: float) -> Iterator[Zombie]:
        """Yield the sleeping zombies whose time has come."""
        for slot, zombies in self._asleep.items():
            if slot * SLOT <= now:
                yield from (zombie for zombie in zombies if zombie.wakes_at <= now)

    def compact(self) -> None:
        """Free the memory that `awake` has kept from a time when it was large."""
        self.awake = dict.fromkeys(list(self.awake))
