"""Makes room in sets before they are full.

An address takes one element for each port and protocol, so the limits on addresses do not protect a set.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from dnsproxy.cache.zombies import Shortage
from dnsproxy.namemanager.elements import SET_SIZE

if TYPE_CHECKING:
    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.namemanager.plan import Plan

ROOMY: Final = SET_SIZE * 40 // 100  # Below this, a set is no reason to limit its endpoint.
RELIEVED: Final = SET_SIZE * 72 // 100  # elements that evictions leave in a set
FILLING: Final = SET_SIZE * 80 // 100  # From here on, idle addresses are evicted.
URGENT: Final = SET_SIZE * 88 // 100  # From here on, that does not wait for their notes of use.
GROWTH: Final = SET_SIZE * 2 // 100  # further elements after which another collection comes early
# With fewer names, no lease ends early: a few names with wide ranges of ports may nearly fill a set.
MANY_NAMES: Final = 1_000
_RESERVED: Final = SET_SIZE / 2  # elements that preferred zombies may keep; a shared set divides them


def announce_shortages(plan: Plan) -> bool:
    """Tell the zombies of each endpoint which room its sets lack. Return whether any does."""
    is_short = False
    for place in plan.places.values():
        place.zombies.shortages = []
        for spec in place.sets.values():
            size = plan.kernel.size(spec)
            if size >= FILLING:
                is_short = True
                size_of = partial(plan.elements_kept, place, spec)
                shortage = Shortage(size - RELIEVED, _RESERVED, size_of, is_urgent=size >= URGENT)
                place.zombies.shortages.append(shortage)
    for spec in plan.shared_sets():
        if plan.kernel.size(spec) >= FILLING:
            is_short = True
            _announce_shared(plan, spec)
    return is_short


def _announce_shared(plan: Plan, spec: SetSpec) -> None:
    """Have only the endpoints above an equal share make room, so that none can push another one out."""
    size, users = plan.kernel.size(spec), plan.users_of(spec)
    for place in users:
        share, size_of = _RESERVED / len(users), partial(plan.elements_kept, place, spec)
        shortage = Shortage(size - RELIEVED, share, size_of, is_urgent=size >= URGENT, share=share)
        place.zombies.shortages.append(shortage)


def restore_limits(plan: Plan) -> None:
    """Undo `Plan.make_room` for the endpoints whose sets have plenty of room again."""
    usual_limit = plan.caches.addresses_per_endpoint
    for place in plan.places.values():
        is_lowered = place.cache.max_addresses < usual_limit
        if is_lowered and all(plan.kernel.size(spec) < ROOMY for spec in place.sets.values()):
            place.cache.max_addresses = usual_limit


def limit_leases(plan: Plan) -> None:
    """Let the oldest leases end early where a set is nearly full even after a collection."""
    for place in plan.places.values():
        if len(place.cache) >= MANY_NAMES:
            for spec in place.sets.values():
                if plan.kernel.size(spec) >= URGENT:
                    plan.make_room(spec)
