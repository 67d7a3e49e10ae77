"""Connects to an open target from this host, to find out whether the server itself is the cause."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.why.facts import TCP
from dnsproxy.rules import own_sets
from dnsproxy.rules.compiled import Destination, Flow
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.facts import Facts
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.explain.why.packet_path import PacketPath


async def try_connecting(state: Daemon, inquiry: Inquiry, facts: Facts, path: PacketPath) -> str:
    """Connect to the target from this host. Return why that fails, or "" if it works or is not tried."""
    tcp_port = facts.service  # This is None if the client wants no single TCP port.
    if not facts.address or tcp_port is None:
        return ""
    if not await _host_can_stand_in(state, inquiry, facts, tcp_port):
        return ""
    # The client's DNAT may not apply to this host, so connect to the final destination.
    address, port = path.translated or (inquiry.address, None)
    reason = await state.reach(addresses.to_text(address), port[1] if port else tcp_port)
    return reason and f"{facts.address} port {tcp_port}: {reason}"


async def _host_can_stand_in(state: Daemon, inquiry: Inquiry, facts: Facts, tcp_port: int) -> bool:
    """Tell whether a connection from this host is harmless, and would fail only because of the server."""
    plan, host = state.plan, state.endpoints().host
    is_about_host = inquiry.endpoint is host
    # If the host has a policy of its own, a failure would say nothing about the server.
    is_limited = plan.policy.restricts(host) or plan.policy.connections(host).denied
    if plan.governs(host) and is_limited:
        return False
    # Our connection is recorded as the host's. That is harmless if the host has a name for the address.
    if not (is_about_host and inquiry.name) and own_sets.is_audited_with_sets(plan.policy, host):
        return False  # `learn` would take our connection for one that the host needs.
    if is_about_host:
        return True

    if facts.rules_are_unknown:
        return False  # Our connection meets other chains than the client's, and may take another route.
    if own_sets.expects_restriction(plan.policy, host):
        return False  # The user's rules for this host may refuse what they accept from the client.
    if facts.accepted_on is None:  # No rule of the user's is known to accept the client's connection.
        return True
    if plan.force.is_local(inquiry.address):
        return True
    # The user's rules may refuse this host even without a policy, or it may lack the client's route.
    ours = Flow(Destination(inquiry.address, (TCP, tcp_port)))
    return (await questions.about_connection(state, host, ours)).passes
