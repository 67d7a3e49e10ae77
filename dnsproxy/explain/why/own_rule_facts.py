"""The part of the firewall's facts that comes from the user's own rules.

If our firewall does not filter an endpoint, the daemon only fills sets, and the user's rules decide about the
packets. An address in a set then only suggests that a connection passes. `explain/own_rules/` evaluates the
rules in the kernel, and this file turns its answer into facts.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import TYPE_CHECKING

from dnsproxy.errors import FAILURES, DnsproxyError
from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.own_rules.accepting import machine_match, networks_match
from dnsproxy.explain.why import judge
from dnsproxy.explain.why.causes import on_port
from dnsproxy.explain.why.inquiry import elements_with, upstreams_for
from dnsproxy.explain.why.refusals import plain
from dnsproxy.explain.why.surroundings import CONNECTION, QUERIES, Obstacle
from dnsproxy.explain.why.targets import read_machine
from dnsproxy.linux import rtnetlink
from dnsproxy.rules import own_sets
from dnsproxy.rules.compiled import version_of
from dnsproxy.sources.clients.singling import is_one_machine
from dnsproxy.wire.addresses import DNS_PORT, from_text, to_text

if TYPE_CHECKING:
    from dnsproxy.errors import Finding
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.own_rules.report import Answer
    from dnsproxy.explain.why.facts import FirewallFacts
    from dnsproxy.explain.why.inquiry import Inquiry


def with_own_rules(state: Daemon, inquiry: Inquiry, facts: FirewallFacts, answer: Answer) -> FirewallFacts:
    """Add what the user's rules certainly do, which outweighs what the sets suggest."""
    if facts.sets_only and inquiry.port and inquiry.port[1] == DNS_PORT:
        facts = _with_way_to_proxy(state, inquiry, facts)
    if facts.sets_only and inquiry.address:
        facts = replace(facts, sender_match=_sender_match(state, inquiry))
    is_in_sets = _is_in_sets(state, inquiry, facts)
    # `answer.sets` have the address in the kernel. If we have not put it there, the user has.
    applied = state.plan.kernel.applied
    of_user = [spec for spec in answer.sets if not (spec.ours or inquiry.address in applied.get(spec, {}))]
    if of_user and inquiry.target.address and not is_in_sets:
        spec, is_in_sets = of_user[0], True
        facts = replace(facts, own_element=f"{spec.family} {spec.table} {spec.name}")

    # A client that cannot ask the proxy never gets as far as the connection. But it may ask any other
    # server if the address gets into the set without its query.
    needs_proxy = inquiry.target.name and not (of_user or inquiry.view.grants(inquiry.name).is_followed)
    if answer.lookup and needs_proxy and answer.lookup.severity in FAILURES:
        return replace(facts, obstacle=Obstacle(answer.lookup.message, answer.lookup.fix, subject=QUERIES))

    # A refusal is a fault of the rules only if the policy wants the connection to pass.
    is_meant_to_pass = is_in_sets or not state.plan.policy.selection(inquiry.endpoint).restricted
    port = inquiry.likely_port
    if answer.refuser and is_meant_to_pass:
        problem = f"{answer.refuser} refuses {answer.refused}"
        if port:
            problem += f" {on_port(port)}"
        return replace(facts, obstacle=Obstacle(problem, answer.fix, subject=CONNECTION))
    if answer.refuser:  # Even rules that use none of the sets may refuse an address.
        return replace(facts, free="", refusing_chains=answer.refusing_chains)
    # The rules do not see the connection, or we cannot tell what they do with it.
    if not answer.passes:
        return replace(facts, rules_are_unknown=bool(answer.doubt))

    port = port or answer.port or judge.HTTPS
    # The denial does not count, because it only keeps an address out of the sets.
    facts = replace(facts, barred="", accepted_on=port)
    if is_meant_to_pass or facts.free:
        return facts
    accepted = f"your rules accept it {on_port(port)}"
    if entered := _entered_by_another(state, inquiry):
        return replace(facts, free=f"{entered}, and {accepted}")
    return replace(facts, free=f"it is in none of its sets, but {accepted}")


def _entered_by_another(state: Daemon, inquiry: Inquiry) -> str:
    """Return how another endpoint has put the address into a set that this one's policies name, or ""."""
    plan = state.plan
    named = {spec for spec in plan.named_sets(plan.policy.selection(inquiry.endpoint).sets) if not spec.ours}
    others = (place for place in plan.places.values() if place is not inquiry.place)
    for place in others:
        for name in place.names(inquiry.address):
            for element in elements_with(state, place, place.view.grants(name), inquiry.address):
                if element.spec in named:
                    return f"{place.key} may use {plain(name)}, which has put it into the set {element.spec}"
    return ""


def _sender_match(state: Daemon, inquiry: Inquiry) -> str | None:
    """Return the part of a rule that matches just the client in question, or None if none can.

    The host needs none, because its packets have a hook of their own.
    """
    endpoint, table, version = inquiry.endpoint, state.endpoints(), version_of(inquiry.address)
    if endpoint.is_host:
        return ""
    if endpoint.managed:  # The address of a container soon passes to another one.
        return None
    own_mac = state.seen.machines.own_mac
    if machine := read_machine(table, state.machine_in_question):
        return machine_match([machine], version, own_mac)
    if is_one_machine(endpoint):
        listed = [network.network_address.packed for network in endpoint.prefixes]
        return machine_match([*listed, *endpoint.macs], version, own_mac)
    if endpoint.macs:  # A match for its networks would leave out the machines that it has by MAC address.
        return None
    return networks_match(endpoint.prefixes, version)


def _with_way_to_proxy(state: Daemon, inquiry: Inquiry, facts: FirewallFacts) -> FirewallFacts:
    """Add the address that the client should have as its DNS server. One with a listener comes first."""
    if inquiry.endpoint.is_host:
        nearest = [from_text("127.0.0.1"), from_text("::1")]
    else:
        sources = (source for source in inquiry.sources if source and not ip_address(source).is_link_local)
        nearest = list(filter(None, map(rtnetlink.source_towards, sources)))
    listeners = {ip_address(each.address).packed for each in state.settings.listen if each.port == DNS_PORT}
    served = [address for address in nearest if address in listeners or bytes(len(address)) in listeners]
    if not nearest:  # No route leads to the client.
        return facts
    return replace(facts, proxy_address=to_text((served or nearest)[0]), lacks_listener=not served)


def _is_in_sets(state: Daemon, inquiry: Inquiry, facts: FirewallFacts) -> bool:
    """Tell whether the policy has opened the connection in a set that the user's rules may read."""
    if not (facts.named_sets_only and inquiry.address):
        return bool(facts.allowed)
    # No rule reads our sets `ep.*`, so only an element in one of the user's sets counts.
    elements = elements_with(state, inquiry.place, inquiry.grants, inquiry.address)
    holding = [element.spec for element in elements if not element.spec.ours]
    # A twin, which is the set for the entries with ports, may have the address only for other ports.
    return any(facts.allowed or not spec.ports for spec in holding)


async def has_named_sets_only(state: Daemon, inquiry: Inquiry) -> bool:
    """Tell whether the endpoint's policies name sets, and no firewall rule uses its own sets."""
    plan, endpoint = state.plan, inquiry.endpoint
    if plan.governs(endpoint) or not own_sets.restriction_of(plan.policy, endpoint).sets:
        return False
    with suppress(DnsproxyError, OSError):
        return not await state.sets.count_rules(list(inquiry.place.sets.values()))
    return False


async def blocked_upstream(state: Daemon, inquiry: Inquiry) -> Finding | None:
    """Return the rule of the user's that keeps the name from getting a new answer, if there is one."""
    if inquiry.reply is None or inquiry.answering_server:
        return None
    servers = set(map(str, upstreams_for(state, inquiry)))
    all_faults = await questions.about_upstream(state, inquiry.endpoint)
    faults = [fault for fault in all_faults if fault.subject in servers]
    has_other_server = bool(servers - {fault.subject for fault in faults})
    # A blocked server is no cause as long as another one answers.
    if inquiry.reply.code != "SERVFAIL" and has_other_server:
        return None
    return faults[0] if faults else None
