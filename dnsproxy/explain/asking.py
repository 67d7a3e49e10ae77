"""Questions that the admin API asks in the place of an endpoint."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnsproxy.explain import probe

if TYPE_CHECKING:
    from dnsproxy.explain.causes import Reply
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.rules.endpoints import Endpoint

REMEMBERED: Final = 1_000  # names in `Daemon.probed`


async def ask_as(
    state: Daemon, endpoint: Endpoint, source: bytes, name: bytes, patience: float = probe.PATIENCE
) -> Reply:
    """Ask for a wire name from an address of an endpoint. One that was silent still counts as silent."""
    clients = state.exchange.clients
    if silent := endpoint.key not in clients.heard:
        if sum(map(len, state.probed.values())) >= REMEMBERED:
            state.probed.clear()
        if not state.plan.places[endpoint.key].cache.addresses(name):
            state.probed.setdefault(endpoint.key, set()).add(name)
    else:
        state.probed.pop(endpoint.key, None)
    view, server, *_ = clients.usual_destination(endpoint)
    known = state.exchange.servers_of(endpoint.key)
    if known is not None and (servers := known.of(name)):
        server = servers[0]
    reply = await probe.Client(state.exchange, source, state.clock, patience, server).ask(
        name, min(endpoint.versions, default=4)
    )
    bucket = clients.budgets.bucket(view)
    if reply.reason == probe.OUTDATED and bucket and not bucket.can_spare(name, state.clock()):
        reply = replace(reply, reason="a stale answer, because less than half of the DNS budget is left")
    if silent:
        clients.forget(source)
        clients.heard.discard(endpoint.key)
    return reply
