"""The finding about a mail server whose block lists never list anybody, since their answers are removed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Finding
from dnsproxy.rules.destinations import gets_whole_answers
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.explain.daemon import Daemon

_RECENT: Final = 86_400.0  # seconds; a small mail server may meet a listed sender only once a day


def findings(daemon: Daemon) -> Iterator[Finding]:
    """Yield a finding for each zone that has lost an answer lately, and would lose it again."""
    for zone, removed in daemon.exchange.block_lists.removed.items():
        place = daemon.plan.places.get(removed.endpoint)
        if place is None or daemon.clock() - removed.when > _RECENT:
            continue
        if daemon.plan.force.dns.is_unfiltered(removed.name) or place.view.is_under_resolve(removed.name):
            continue
        if gets_whole_answers(daemon.plan.force, place.view.endpoint):
            continue
        message = (
            f"{to_text(removed.address)} was removed from an answer of {zone} for {removed.endpoint}, to "
            "prevent DNS rebinding. If that zone is a block list for mail, no sender is ever listed"
        )
        fix = f"if it is one, add {zone} to `dns.unfiltered` in the settings, and run `dnsproxy reload`"
        if daemon.plan.policy.restricts(place.view.endpoint):
            fix += f'. For this endpoint alone, list "**.{zone}" under `resolve` instead'
        yield Finding("answer-removed", "warning", zone, message, fix)
