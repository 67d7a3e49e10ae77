"""Lets any connection to an address keep it in the named sets by which the user's rules admit.

A connection usually keeps an address open only for the endpoint that has opened it. But the user's rules may
admit one machine by the lookups of another. If a device asks a resolver on the router, the lookup is the
host's, and the forward chain reads the host's sets. The connection is the device's, so without this step the
host would forget the address, and a later denial of its name would not find the connection.

Conntrack does not tell which rule has admitted a connection. So one of a free machine counts too, though only
for a name that is still allowed. A set that routes or admits logins keeps nothing for others.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import conntrack
from dnsproxy.rules.own_sets import admitting_sets

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dnsproxy.namemanager.plan import Place, Plan

_STRANGERS: Final = "strangers"  # No endpoint has this key, since theirs have a slash.


async def read_connections(owner: conntrack.Owner, plan: Plan) -> conntrack.Reading:
    """Pass over conntrack. An endpoint that fills such sets gets all connections to its addresses."""
    if not any(_names_sets(plan, place) for place in plan.places.values()):
        return await conntrack.read(owner)
    reading = await conntrack.read(lambda address: owner(address) or _STRANGERS)
    return reading._replace(
        live=await _handed_out(reading.live, plan), finished=await _handed_out(reading.finished, plan)
    )


def _names_sets(plan: Plan, place: Place) -> bool:
    endpoint = place.view.endpoint
    selection = plan.policy.selection(endpoint)
    return bool(selection.restricted and selection.sets) and not plan.governs(endpoint)


async def _handed_out(by_endpoint: Mapping[str, set[bytes]], plan: Plan) -> dict[str, set[bytes]]:
    of_all = set[bytes]().union(*by_endpoint.values())
    result = {key: addresses for key, addresses in by_endpoint.items() if key != _STRANGERS}
    for key in list(plan.places):
        place = plan.places.get(key)  # The rules may have changed since the last endpoint.
        if place is None or not _names_sets(plan, place):
            continue
        own = result.get(key, set())
        if of_others := place.held_among(of_all) - own:
            result[key] = own | _in_admitting_sets(plan, place, of_others)
            await asyncio.sleep(0)
    return result


def _in_admitting_sets(plan: Plan, place: Place, addresses: set[bytes]) -> set[bytes]:
    admitting = set(admitting_sets(plan.policy, place.view.endpoint))
    found = set()
    for address in addresses:
        if any(not admitting.isdisjoint(grant.sets) for grant in plan.grants_of(place.key, address)):
            found.add(address)
    return found
