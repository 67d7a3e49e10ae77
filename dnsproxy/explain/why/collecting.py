"""Collects the four parts of the facts from the running daemon, and joins them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.explain.why.dns_facts import dns_facts
from dnsproxy.explain.why.facts import Facts, policy_facts
from dnsproxy.explain.why.firewall_facts import firewall_facts
from dnsproxy.explain.why.history_facts import history_facts
from dnsproxy.explain.why.inquiry import is_service, verdict_for
from dnsproxy.explain.why.private_addresses import unpermitted_addresses
from dnsproxy.explain.why.refusals import plain
from dnsproxy.rules.compiled import Destination
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.explain.why.packet_path import PacketPath
    from dnsproxy.rules.compiled import Port


async def collect_facts(state: Daemon, inquiry: Inquiry) -> tuple[Facts, PacketPath]:
    """Return all facts of an inquiry that `look_up` has completed, and what its packets meet on their way."""
    endpoint = inquiry.endpoint
    private = unpermitted_addresses(state, inquiry)
    firewall, path = await firewall_facts(state, inquiry, private)

    verdict = verdict_for(state, inquiry)
    policy = policy_facts(state.plan.policy, state.endpoints(), endpoint, inquiry.name, inquiry.view, verdict)
    if (inquiry.target.address or inquiry.hosts_addresses) and (firewall.allowed or firewall.free):
        # The client needs no lookup to reach the open address, so a denial of its name is no cause.
        policy = replace(policy, denied="", stray="")

    question = Facts(
        client=endpoint.key,
        address=addresses.to_text(inquiry.address) if inquiry.address else "",
        port=inquiry.port,
        # Only our firewall checks names. Under other rules, an entry with a check would open nothing.
        check=inquiry.target.check if state.plan.governs(endpoint) else None,
        by_address=bool(inquiry.target.address),
        front=None if firewall.allowed else _service_in_front(state, inquiry),
    )
    dns = dns_facts(state, inquiry, private)
    history = history_facts(state, inquiry)
    return question.with_parts(policy, dns, firewall, history), path


def _service_in_front(state: Daemon, inquiry: Inquiry) -> tuple[str, Port | None] | None:
    """Return the name and the port of the Service that leads a pod to an address without a name."""
    if inquiry.name or not inquiry.address or inquiry.endpoint.source != "kubernetes":
        return None
    found = state.rulebook.name_of(Destination(inquiry.address, inquiry.port))
    if found is None:
        return None
    name, front = found
    # A pod that no Service leads to has a name as well, but a policy cannot open it by that.
    return (plain(name), front.port) if is_service(state, inquiry.endpoint, plain(name)) else None
