"""Questions that the admin API asks in the place of an endpoint."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.why import probe
from dnsproxy.explain.why.facts import Reply
from dnsproxy.rules.destinations import Destination, destination, destination_by_port

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.rules.endpoints import Endpoint

REMEMBERED: Final = 1_000  # names in `Daemon.probed`
NOT_ASKED: Final = "an earlier answer, because the settings and policies no longer name its DNS server"


def usual_destination(state: Daemon, endpoint: Endpoint) -> tuple[bytes, Destination]:
    """Return the server that an endpoint asks, or b"" if none is known, and what becomes of those queries."""
    # A pod's spec is better evidence than its queries, which may pass the proxy by.
    asked = state.rulebook.pod_network.own_dns_server(endpoint) if state.rulebook.pod_network else None
    if asked is None:
        found = state.exchange.clients.usual_destination(endpoint)
        return found.server, found
    query = state.plan.force, endpoint, asked, "UDP"
    found = destination(*query)
    return asked, found if found.server else destination_by_port(*query) or found


async def ask_as(
    state: Daemon, endpoint: Endpoint, source: bytes, name: bytes, patience: float = probe.PATIENCE
) -> Reply:
    """Look a wire name up as an endpoint, with one of its addresses, and return the reply that it would get.

    `why` reports an endpoint from which no query has ever come. Our own query must not hide that silence.
    """
    clients = state.exchange.clients
    if endpoint.key not in clients.heard:
        # The answer goes into the endpoint's cache, so note which names are there only because of us.
        if sum(map(len, state.probed.values())) >= REMEMBERED:
            state.probed.clear()
        if not state.plan.places[endpoint.key].cache.addresses(name):
            state.probed.setdefault(endpoint.key, set()).add(name)
    else:
        state.probed.pop(endpoint.key, None)

    # Prefer a server that has answered this name before to the endpoint's usual server.
    _, (view, server, *_) = usual_destination(state, endpoint)
    known = state.exchange.servers_of(endpoint.key)
    if known is not None and (servers := clients.servers_for(endpoint, name, known)):
        reachable = [each for each in servers if clients.stand_in(endpoint, each, name)]
        if reachable:
            server = reachable[0]
        elif addresses := known.addresses(name):
            # The name may be internal to a company, so it must not be sent to any other server.
            return Reply("NOERROR", tuple(sorted(addresses)), reason=NOT_ASKED)
    client = probe.Client(state.exchange, endpoint.key, source, state.clock, patience, server)
    is_permitted = partial(state.plan.permits, view.grants(name))
    reply = await client.ask(name, min(endpoint.versions, default=4), is_permitted)

    # A stale answer usually means an outage, but the proxy also gives one to save the endpoint's budget.
    bucket = clients.budgets.bucket(view)
    if reply.reason == probe.OUTDATED and bucket and not bucket.can_spare(name, state.clock()):
        reply = replace(reply, reason="a stale answer, because less than half of the DNS budget is left")
    return reply
