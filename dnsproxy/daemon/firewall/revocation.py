"""Ends UDP flows that the policy does not allow any more.

The firewall judges the packets of clients. That ends TCP, where a client acknowledges all the time. A UDP
server may go on sending to a silent client, so such a flow gets a mark that drops the server's packets.
Deleting it would not do: conntrack would take the server for the opener of a new one.
"""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.daemon.firewall import flow_owners
from dnsproxy.firewall.common import REVOKED
from dnsproxy.linux import conntrack, flows, host, interfaces, sockets
from dnsproxy.rules.compiled import Destination, Flow, decide, passes_in_timed_audit

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.firewall.settings import Settings
    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.namemanager.rejudge import Rejudge
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.snapshot import InForce

UDP: Final = socket.IPPROTO_UDP
EXEMPT: Final = (53, 67, 68, 546, 547)  # DNS and DHCP have rules of their own
PORTION: Final = 1_000  # flows that are in memory at once, which take under a megabyte
STEP: Final = 200  # flows that are judged before queries have their turn
REST: Final = 10  # times as long as a pass took
PAUSE: Final = 0.001  # seconds between two steps; a busy loop would starve the thread that writes the sets
# A flow can begin just before its idle address closes, which no change reports. So all flows are also judged
# by a timer, whose interval grows with the time that this takes.
SWEEP_REST: Final = 1_000
SWEEP_SOONEST, SWEEP_LATEST = 60.0, 3_600.0  # seconds


async def follow(plan: Plan, settings: Settings, changed: Rejudge) -> None:
    """Judge UDP flows again whenever `changed` is set: first all, then those that a change can concern."""
    # The chains can switch several times between two passes, and a flow may have begun under any of them.
    # So each switch is noted at once: the first and the last rules alone may even be equal.
    switched: set[Endpoint] = set()
    changed.on_switch = lambda before, after: switched.update(_switched_endpoints(before, after))

    await changed.wait()
    sweep_at = time.monotonic()  # A sweep is a pass over all flows, and the first pass is one.
    while True:
        keys = await _wait_for_pass(changed, sweep_at)
        began = time.monotonic()
        endpoints = plan.force.endpoints
        clients = None if keys is None else _touched_clients(endpoints, switched, keys)
        switched.clear()
        governed = _governed(plan.force, settings, clients)
        try:
            while portion := await asyncio.to_thread(list, islice(governed, PORTION)):
                await _correct_marks(plan, portion)
        except BaseException:
            changed.set()  # The daemon starts this task again, which must not wait for another change.
            raise
        took = time.monotonic() - began
        if clients is None:  # All flows were judged, so this pass counts as a sweep.
            sweep_at = began + min(max(SWEEP_SOONEST, SWEEP_REST * took), SWEEP_LATEST)
        await asyncio.sleep(REST * took)


async def _wait_for_pass(changed: Rejudge, sweep_at: float) -> frozenset[str] | None:
    """Wait for a change or for the sweep. Return the keys of the endpoints to judge, or None for all."""
    with suppress(TimeoutError):
        async with asyncio.timeout(sweep_at - time.monotonic()):
            await changed.wait()
    # The clock counts too, or a steady stream of changes would put the sweep off for ever.
    is_sweep_due = not changed.is_set() or time.monotonic() >= sweep_at
    if is_sweep_due:
        changed.set()  # Even if it has collected some keys, it now stands for all endpoints.
    return changed.take()  # This clears the event.


async def _correct_marks(plan: Plan, tracked: list[flows.Tracked]) -> None:
    """Mark the flows that are refused, and take the mark from those that are allowed again."""
    refused = await _refused(plan, tracked)
    refused -= await _allowed_to_owners(plan, refused)
    if wrong := [flow for flow in tracked if (flow in refused) != bool(flow.mark & REVOKED)]:
        await asyncio.to_thread(_toggle, wrong)


async def _refused(plan: Plan, tracked: Iterable[flows.Tracked]) -> set[flows.Tracked]:
    refused = set()
    for number, flow in enumerate(tracked):
        if not _allowed(plan, flow):
            refused.add(flow)
        if number % STEP == 0:
            await asyncio.sleep(PAUSE)
    return refused


async def _allowed_to_owners(plan: Plan, refused: set[flows.Tracked]) -> set[flows.Tracked]:
    """Return the flows that only seem to be the host's, and that the policy of their unit or user allows."""
    endpoints = plan.force.endpoints
    if not endpoints.local:
        return set()
    of_host = [flow for flow in refused if endpoints.find(flow.client) is endpoints.host]
    if not of_host:
        return set()
    owners = await asyncio.to_thread(flow_owners.find, of_host, endpoints.local)
    # Judge each flow again as if its conntrack label named the owner of its socket.
    labelled = {flow: flow._replace(labelled=owner.single_addresses[0]) for flow, owner in owners.items()}
    still_refused = await _refused(plan, labelled.values())
    return {flow for flow in owners if labelled[flow] not in still_refused}


def _switched_endpoints(before: InForce, after: InForce) -> set[Endpoint]:
    """Return the endpoints that have come, gone or got other peers. A changed one is there in both forms."""
    come_or_gone = set(before.endpoints.endpoints) ^ set(after.endpoints.endpoints)
    return come_or_gone.union(_with_other_peers(before, after))


def _touched_clients(
    present: EndpointTable, switched: set[Endpoint], keys: frozenset[str]
) -> set[bytes] | None:
    """Return the addresses whose flows may have another verdict now; None if they cannot be listed."""
    touched = switched.union(endpoint for endpoint in present.endpoints if endpoint.key in keys)
    if not keys.issubset(endpoint.key for endpoint in touched):
        return None  # An endpoint is gone, and we no longer know its addresses.
    if present.host in touched or any(each.macs or each.is_wide or each.is_local for each in touched):
        return None
    return {prefix.network_address.packed for endpoint in touched for prefix in endpoint.prefixes}


def _with_other_peers(before: InForce, after: InForce) -> Iterator[Endpoint]:
    """Yield the endpoints whose rules name a group with other members."""
    groups = {
        group
        for group, members in after.peers.items()
        if (known := before.peers.get(group)) is not members and known != members
    }
    for endpoint in after.endpoints.endpoints if groups else ():
        connections = after.policy.connections(endpoint)
        for access in (*connections.denied, *connections.opened):
            if not groups.isdisjoint((*access.peers.groups, *access.peers.cluster)):
                yield endpoint
                break


def _governed(force: InForce, settings: Settings, clients: set[bytes] | None) -> Iterator[flows.Tracked]:
    """Yield the flows to other machines whose clients the firewall judges. Read them in a thread."""
    endpoints, managed = force.endpoints, [interface.name for interface in force.interfaces]
    ours = sockets.own_udp_ports() if settings.host else set()
    is_inside = lru_cache(PORTION)(partial(interfaces.is_inside, inside=settings.inside))
    is_managed = lru_cache(PORTION)(partial(interfaces.is_inside, inside=managed))
    link_of = lru_cache(PORTION)(host.link_of)

    def governs(flow: flows.Tracked) -> bool:
        client, server = flow.original.source, flow.reply.source
        if flow.original.port in EXEMPT or endpoints.find(server) is endpoints.host:
            return False
        if endpoints.find(client) is endpoints.host:
            # `flow.client` differs from the source address if the conntrack label names a unit or a user.
            if endpoints.find(flow.client) is not endpoints.host:
                return True
            return settings.host and flow.original.source_port not in ours  # The daemon itself is exempt.
        if managed and is_managed(client):
            # An unknown pod or container may be free, and a Service may lead a pod back to itself.
            if endpoints.find(client) is None or client == server:
                return False
        elif not is_inside(client):
            return False
        # Two machines on the same link need no router, so the firewall does not judge their flows.
        return not (link_of(client) and link_of(client) == link_of(server))

    yield from filter(governs, flows.tracked(UDP) if clients is None else flows.opened_by(UDP, clients))


def _allowed(plan: Plan, flow: flows.Tracked) -> bool:
    endpoint = plan.force.endpoints.find(flow.client)
    if endpoint is None:
        return False
    original = Destination(flow.original.target, (UDP, flow.original.port))
    final = Destination(flow.reply.source, (UDP, flow.reply.source_port))
    is_program = endpoint is plan.force.endpoints.host or endpoint.is_local
    if is_program and plan.force.endpoints.is_published(*final):
        return True
    connections, grants_of = plan.policy.connections(endpoint), partial(plan.grants_of, endpoint.key)
    if passes_in_timed_audit(connections, Flow(original, final)):
        return True
    return decide(connections.enforced, Flow(original, final), grants_of).allowed


def _toggle(wrong: list[flows.Tracked]) -> None:
    with conntrack.open_socket() as sock:
        for flow in wrong:
            flows.set_mark(sock, flow.reply, REVOKED, on=not flow.mark & REVOKED, zone=flow.zone)
