"""The facts of the firewall: what becomes of the connection. They answer four questions, in this order.

1. What does the compiled policy decide about the flow? `packet_path.py` finds that flow, and its obstacles.
2. Does this decision count? The firewall may be down, the endpoint may be audited, and its packets may not
   pass this host at all.
3. Is the address really in the kernel's sets?
4. If the user's own rules decide instead of our firewall, what do they do (`own_rule_facts.py`)?

For example, no entry opens port 22 of git.example.com, so `allowed` is False. But a timed audit is running,
so `free` says that the connection passes all the same. Both are facts, and `causes.py` weighs them.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.entries import server_names
from dnsproxy.explain.status.enforcement import Mode, enforcement
from dnsproxy.explain.status.outsiders import find_outsiders
from dnsproxy.explain.status.unrouted import ONLY_NAMES
from dnsproxy.explain.why import judge, own_rule_facts, packet_path
from dnsproxy.explain.why.facts import FirewallFacts, decision_facts, freedom
from dnsproxy.explain.why.inquiry import elements_with, is_service
from dnsproxy.explain.why.packet_path import PacketPath
from dnsproxy.explain.why.refusals import plain
from dnsproxy.namemanager.elements import VERSIONS
from dnsproxy.namemanager.plan import addresses_per_answer
from dnsproxy.observe.checks import CHECKS
from dnsproxy.rules import own_sets
from dnsproxy.rules.checks import admits
from dnsproxy.rules.compiled import HOST_SERVICES, Destination, Flow, passes_in_timed_audit, version_of
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.rules.destinations import is_selected
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.errors import SetError
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.status.outsiders import Outsider
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.peers import Connections


async def firewall_facts(
    state: Daemon, inquiry: Inquiry, private: Sequence[bytes]
) -> tuple[FirewallFacts, PacketPath]:
    """Return what becomes of the connection. `private` is the result of `unpermitted_addresses`."""
    plan, endpoint, address = state.plan, inquiry.endpoint, inquiry.address
    connections = judge.enforced(
        plan.policy.connections(endpoint), governed=plan.governs(endpoint), grants=inquiry.grants.grants
    )
    decided, path = await _decide(state, inquiry, connections)
    # The private addresses were stripped from the answer, so `_decide` has not judged them.
    if private and not address:
        decided = replace(decided, barred=judge.denial(connections, private, inquiry.likely_port))

    trouble, free = await _enforcement(state, endpoint, is_accepted=path.own_rules.passes)
    lacks_rule = not (decided.allowed or decided.barred or private)
    if lacks_rule and _passes_in_audit(state, inquiry, connections, path):
        free = "a timed audit lets it pass, but no rule allows it"
    # An endpoint whose rules cannot be loaded is closed, unless it is only audited.
    is_audited = plan.policy.connections(endpoint).refuses_nothing
    unloaded = "" if is_audited else state.manager.governor.closed.get(endpoint.key, "")

    outsider = await _find_outsider(state, endpoint)
    is_for_this_host = bool(address) and plan.force.is_local(address)
    if outsider and not outsider.interface:  # The client seems to have another router than this host.
        outsider = None
        # A connection to this host meets our firewall, whichever router the client has.
        if not is_for_this_host:
            # Only its lookups certainly come here. But a router with one interface looks the same while its
            # forwarding is off, so the obstacles to connections stay as evidence.
            decided = FirewallFacts(free=ONLY_NAMES)
            path = PacketPath(obstacles=list(map(packet_path.if_routed, path.obstacles)))

    set_error = _set_error(state, inquiry)
    facts = replace(
        decided,
        free=decided.free or ("" if unloaded else free),  # A closed endpoint reaches nothing.
        trouble=trouble,
        outside=outsider.finding() if outsider else None,
        shares_uplink=not is_for_this_host and packet_path.shares_uplink(state, inquiry),
        sets_only=not plan.governs(endpoint),
        named_sets_only=await own_rule_facts.has_named_sets_only(state, inquiry),
        sets_have_ports=own_sets.sets_have_ports(plan.policy, endpoint, plan.with_ports),
        link="" if path.translated else packet_path.shared_link(state, inquiry),
        unloaded=unloaded,
        failing=set_error.problem if set_error else "",
        failing_advice=set_error.advice if set_error else "",
        written=not address or any(elements_with(state, inquiry.place, inquiry.grants, address)),
        fitting_addresses=_fitting_addresses(inquiry),
        obstacle=next((obstacle for obstacle in path.obstacles if obstacle.certain), None),
        blocked_upstream=await own_rule_facts.blocked_upstream(state, inquiry),
    )
    return own_rule_facts.with_own_rules(state, inquiry, facts, path.own_rules), path


# -- What the compiled policy decides -----------------------------------------------------------------------


async def _decide(
    state: Daemon, inquiry: Inquiry, connections: Connections
) -> tuple[FirewallFacts, PacketPath]:
    """Return the decision of the compiled policy, and what else the packets meet."""
    endpoint, port = inquiry.endpoint, inquiry.port
    grants = judge.usable(inquiry.grants.grants, governed=state.plan.governs(endpoint))
    if not inquiry.address:
        decision, _ = judge.of_name(connections, endpoint.versions, port, grants, inquiry.name)
        return decision_facts(decision, grants, port), await packet_path.path_of_queries(state, inquiry)

    table = state.endpoints()
    flow = await packet_path.flow_of(state, inquiry, table)
    if exemption := _exemption_on_host(endpoint, flow, table):
        return FirewallFacts(allowed=True, free=exemption), PacketPath(translated=flow.translated)

    facts = _judge_flow(state, inquiry, connections, flow, grants)
    final = flow.translated or flow.original
    # An allowed name can lead, by DNAT or as a Service, to an address that no name opens, such as a node.
    is_guarded = any(group.has(final.address) for grant in grants for group in grant.guards)
    is_refused_there = is_guarded and not facts.allowed
    if is_refused_there and (flow.translated or is_service(state, endpoint, plain(inquiry.name))):
        facts = replace(facts, guarded=addresses.to_text(final.address))
    if flow.local and final.port in HOST_SERVICES:
        facts = replace(facts, free="all clients may ping this host, and use its DHCP server")
    if flow.hairpin and facts.allowed and not facts.free:
        facts = replace(facts, free="it leads back to the pod itself, which needs no rule")
    on_likely_port = flow._replace(original=Destination(inquiry.address, inquiry.likely_port))
    return facts, await packet_path.path_of_flow(state, inquiry, on_likely_port)


def _exemption_on_host(endpoint: Endpoint, flow: Flow, table: EndpointTable) -> str:
    """Return why a program on this host needs no rule for a flow, or ""."""
    if flow.local and endpoint is table.host:
        return "this host may reach itself"
    if flow.local and endpoint.is_local:
        return "units and users may reach the programs of this host"
    final = flow.translated or flow.original
    if (endpoint is table.host or endpoint.is_local) and table.is_published(*final):
        return "this host may reach the ports that its containers publish"
    return ""


def _judge_flow(
    state: Daemon, inquiry: Inquiry, connections: Connections, flow: Flow, own: Sequence[Grant]
) -> FirewallFacts:
    """Return the decision about a flow. If the question was about a name, the flow shows that name.

    `own` are the usable grants of that name.
    """
    plan, endpoint, name, address = state.plan, inquiry.endpoint, inquiry.name, inquiry.address

    def grants_of(address: bytes, name: bytes | None = None) -> list[Grant]:
        return judge.usable(plan.grants_of(endpoint.key, address, name), governed=plan.governs(endpoint))

    decision = with_any_name = judge.of_flow(connections, flow, grants_of, own)
    # If the port has a name check, decide again with only the rules that admit this server name.
    if decision.checked and inquiry.target.name:
        listing, admitting = server_names.showing(name, connections, grants_of)
        decision = judge.of_flow(listing, flow, admitting, own)

    # The address may be open for another reason, so keep only the grants by which this name opens it.
    is_opened_by_name = plan.permits(inquiry.grants, address) and inquiry.place.holds(name, address)
    own = [grant for grant in own if is_opened_by_name and admits(grant, name, is_own=True)]
    winner = server_names.winner_without_check(connections, flow, grants_of, own)
    return replace(
        decision_facts(decision, own, inquiry.port),
        cannot_check=state.parts.broken().get(CHECKS, ""),
        wrong_name=with_any_name.checked and not decision.allowed,
        unchecked_by=judge.rule_place(winner) if winner else "",
    )


# -- Whether the decision counts ----------------------------------------------------------------------------


async def _enforcement(state: Daemon, endpoint: Endpoint, *, is_accepted: bool) -> tuple[str, str]:
    """Return why the firewall is not in force, and why it refuses nothing to an endpoint. Each may be "".

    With `is_accepted`, the user's rules are known to let the connection pass.
    """
    firewall, plan = enforcement(state, endpoint_gaps=False), state.plan
    free = freedom(plan.policy, endpoint)
    if firewall.mode is Mode.SETS_ONLY:
        # The user's rules know no audit mode.
        if plan.policy.connections(endpoint).audited:
            free = ""
        if free and not (is_accepted or plan.policy.selection(endpoint).sets):
            free += ", but your own firewall rules may, and no policy puts its addresses into a set"
        with suppress(DnsproxyError, OSError):
            if not await state.sets.count_rules():
                free = "no firewall rule uses the sets"
                if own_sets.blocks_names(plan.policy, endpoint):
                    free += ", so only names are blocked"
                elif not is_selected(plan.force, endpoint):
                    free = f"no policy selects it, and {free}"
    elif firewall.failure:
        return firewall.failure, free
    elif not (plan.governs(endpoint) or default_sets(plan.policy, endpoint).names):
        free = "the firewall does not restrict it"
    return "", free


def _passes_in_audit(state: Daemon, inquiry: Inquiry, connections: Connections, path: PacketPath) -> bool:
    """Tell whether a timed audit lets the connection pass."""
    if not inquiry.address:
        return connections.timed_audit is not None
    original = Destination(inquiry.address, inquiry.port)
    is_local = state.plan.force.is_local((path.translated or original).address)
    return passes_in_timed_audit(connections, Flow(original, path.translated, is_local))


async def _find_outsider(state: Daemon, endpoint: Endpoint) -> Outsider | None:
    """Return why the packets of an endpoint do not pass our firewall, if the kernel shows that."""
    with suppress(OSError):
        return (await find_outsiders(state)).get(endpoint.key)
    return None


# -- Whether the address is in the sets ---------------------------------------------------------------------


def _set_error(state: Daemon, inquiry: Inquiry) -> SetError | None:
    """Return why a set does not take the addresses of the name."""
    writer = state.manager.writer
    failing = writer.reported_failures()
    specs = (spec for version in VERSIONS for spec, _ in inquiry.place.slots(inquiry.grants, version))
    return next((writer.last_errors.get(spec) for spec in specs if spec in failing), None)


def _fitting_addresses(inquiry: Inquiry) -> int:
    """Return how many addresses of the name can open, if the limit has left out this one. Otherwise 0."""
    answered = inquiry.reply.addresses if inquiry.reply else ()
    if inquiry.address not in answered or inquiry.place.holds(inquiry.name, inquiry.address):
        return 0
    fitting = addresses_per_answer(inquiry.place.slots(inquiry.grants, version_of(inquiry.address)))
    return fitting if fitting < len(answered) else 0
