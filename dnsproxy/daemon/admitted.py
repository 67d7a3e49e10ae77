"""Lets a connection that a named set has admitted count for the endpoints that fill such sets.

A connection usually keeps an address open only for the endpoint that has opened it. But the user's rules may
admit one machine by the lookups of another. If a device asks a resolver on the router, the lookup is the
host's, and the forward chain reads the host's sets. The connection is the device's, so without this step the
address would close under it.

The label of a connection does not tell which set has admitted it. So it may also keep the same address open
in another set, though only for a name that is still allowed there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.linux.conntrack import ADMITTED

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dnsproxy.linux.conntrack import Reading
    from dnsproxy.namemanager.plan import Plan


def with_admitted(reading: Reading, plan: Plan) -> Reading:
    """Return a reading in which the endpoints have the admitted connections to their addresses too."""
    return reading._replace(
        live=_handed_out(reading.live, plan), finished=_handed_out(reading.finished, plan)
    )


def _handed_out(by_endpoint: Mapping[str, set[bytes]], plan: Plan) -> dict[str, set[bytes]]:
    result = dict(by_endpoint)
    admitted = result.pop(ADMITTED, None)
    if not admitted:
        return result
    for key, place in plan.places.items():
        endpoint = place.view.endpoint
        selection = plan.policy.selection(endpoint)
        if selection.restricted and selection.sets and not plan.governs(endpoint):
            result[key] = place.held_among(admitted).union(result.get(key, ()))
    return result
