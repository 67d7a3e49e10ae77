"""What the daemon asks about the user's rules. They are read anew for each question, in another thread.

The modules that run them are imported late, because most daemons never need them.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from dnsproxy.explain.own_rules.report import Answer, Report
from dnsproxy.explain.why.judge import HTTPS
from dnsproxy.linux import host
from dnsproxy.namemanager.elements import PROTOCOLS
from dnsproxy.rules.own_sets import expects_restriction, is_restricted_by_user_sets
from dnsproxy.sources import shared_denials

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.errors import Finding
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.own_rules.inspection import Suspect
    from dnsproxy.rules.compiled import Flow
    from dnsproxy.rules.endpoints import Endpoint


async def about_everything(daemon: Daemon) -> Report:
    """Judge the rules for our own queries, and for all endpoints that they are meant to restrict."""
    policy = daemon.plan.policy
    concerned = [endpoint for endpoint in daemon.endpoints().endpoints if _rules_decide(daemon, endpoint)]
    restricted = [endpoint for endpoint in concerned if expects_restriction(policy, endpoint)]
    suspects = list(_suspects(daemon))
    if not (restricted or suspects or any(policy.selection(endpoint).sets for endpoint in concerned)):
        return Report()
    return await _inspect(daemon, restricted, suspects)


def _suspects(daemon: Daemon) -> Iterator[Suspect]:
    """Yield a connection for each denial that a set may open, although its endpoint does not name the set."""
    if not daemon.surroundings.has_kernel:
        return
    found = list(shared_denials.suspects(daemon.files.config, daemon.endpoints(), daemon.plan.policy))
    if not found:
        return
    from dnsproxy.explain.own_rules import inspection, senders  # noqa: PLC0415

    links = senders.HostLinks()
    neighbours = daemon.endpoints().neighbours_by_key(endpoint for endpoint, _ in found)
    for endpoint, leak in found:
        denied = [(each.protocol, each.first) for each in leak.ports if each.protocol in PROTOCOLS]
        if denied or not leak.ports:
            sender = senders.Sender.of(daemon, endpoint, links, neighbours[endpoint.key])
            sets = list(daemon.plan.named_sets([leak.set_name]))
            yield inspection.Suspect(
                sender, leak.address, denied[0] if denied else HTTPS, leak.set_name, sets
            )


async def about_upstream(daemon: Daemon, endpoint: Endpoint) -> list[Finding]:
    """Return how the rules refuse the queries that we send for an endpoint."""
    if not _rules_decide(daemon, endpoint):
        return []
    return (await _inspect(daemon, [])).upstream


async def about_connection(daemon: Daemon, endpoint: Endpoint, flow: Flow) -> Answer:
    """Tell what the rules do with a connection of an endpoint."""
    if not _rules_decide(daemon, endpoint):
        return Answer()
    from dnsproxy.explain.own_rules import inspection, senders  # noqa: PLC0415

    clients = [client.source for client in daemon.exchange.clients.of(endpoint)]
    neighbours = daemon.endpoints().neighbours_of(endpoint)
    sender = senders.Sender.of(daemon, endpoint, senders.HostLinks(), neighbours, clients)
    return await asyncio.to_thread(inspection.try_connection, sender, flow, daemon.settings)


async def about_resolver(daemon: Daemon) -> str:
    """Return how the lookups of a host that depends on its sets bypass the proxy, or ""."""
    endpoint = daemon.endpoints().host
    if not (_rules_decide(daemon, endpoint) and is_restricted_by_user_sets(daemon.plan.policy, endpoint)):
        return ""
    from dnsproxy.explain.own_rules import resolver  # noqa: PLC0415

    return await asyncio.to_thread(lambda: resolver.bypass(daemon.settings, host.read()))


async def _inspect(daemon: Daemon, endpoints: Sequence[Endpoint], suspects: Sequence[Suspect] = ()) -> Report:
    from dnsproxy.explain.own_rules import inspection, senders  # noqa: PLC0415

    links = senders.HostLinks()
    neighbours = daemon.endpoints().neighbours_by_key(endpoints)
    described = [senders.Sender.of(daemon, each, links, neighbours[each.key]) for each in endpoints]
    servers = list(daemon.servers())
    return await asyncio.to_thread(inspection.inspect, described, servers, daemon.settings, suspects)


def _rules_decide(daemon: Daemon, endpoint: Endpoint) -> bool:
    """Tell whether the user's rules take the place of our firewall for an endpoint."""
    if daemon.plan.governs(endpoint) or not daemon.surroundings.has_kernel:
        return False
    selection = daemon.plan.policy.selection(endpoint)
    return bool(selection.restricted or selection.sets) or daemon.manager.governor.firewall is None
