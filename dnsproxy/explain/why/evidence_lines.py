"""Chooses the lines of evidence for an inquiry, and their order. `describing.py` has the words of most."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.check import query_limits
from dnsproxy.explain.entries.proposal import is_reverse
from dnsproxy.explain.why import describing, full_names, guest_dns
from dnsproxy.explain.why.causes import rule_evidence
from dnsproxy.explain.why.evidence import Evidence
from dnsproxy.explain.why.inquiry import elements_with, upstreams_for, verdict_for
from dnsproxy.explain.why.machines import gap_lines, withheld_lines
from dnsproxy.explain.why.refusals import (
    SHOWN,
    is_about,
    plain,
    refusal_evidence,
    refusals_of,
    shared_address_lines,
)
from dnsproxy.explain.why.variants import service_lines, variant_lines, wanted_refusals
from dnsproxy.observe import search_list
from dnsproxy.proxy.records.seen_entries import SeenConnection

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.own_rules.report import Answer
    from dnsproxy.explain.why.facts import Facts
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.explain.why.packet_path import PacketPath
    from dnsproxy.explain.why.refusals import Refusal

JUST: Final = 120.0  # seconds in which the refusal of something else may be the cause


async def about_senders(state: Daemon, inquiry: Inquiry) -> list[Evidence]:
    """Return a line for each sender of the refused connection whose lookups bypass the proxy."""
    senders = state.seen.senders(inquiry.place.key, inquiry.attempt) if inquiry.attempt else []
    return await guest_dns.exempt_senders(state.settings.firewall.resolver_users, senders)


def about_target(
    state: Daemon, inquiry: Inquiry, facts: Facts, path: PacketPath, *, is_fine: bool
) -> Iterator[Evidence]:
    """Yield everything that is known of the target, a line each. With `is_fine`, nothing here blocks it."""
    if not is_fine:
        yield from withheld_lines(state, inquiry.endpoint, inquiry.name)
    yield from gap_lines(state, inquiry.endpoint)
    yield from _about_lookup(state, inquiry, facts)
    yield from describing.translation(path.translated)
    yield from _about_rules_and_leases(state, inquiry, facts)
    yield from _about_elements(state, inquiry, facts)
    yield from _about_own_rules(inquiry, facts, path.own_rules)
    yield from _about_refusals(state, inquiry)
    yield from _about_outages(state, inquiry)
    yield from describing.other_causes(facts, path.obstacles)


def _about_lookup(state: Daemon, inquiry: Inquiry, facts: Facts) -> Iterator[Evidence]:
    """Yield how the endpoint gets the addresses of the name, and which related names it has tried."""
    endpoint, given_name = inquiry.endpoint, inquiry.target.name
    if inquiry.reply:
        yield describing.answer(inquiry.reply)
    yield from describing.hosts_entry(inquiry.hosts_file, inquiry.address)
    if inquiry.name:
        yield from describing.alias(state, inquiry.view, inquiry.cname_target or inquiry.name, facts.alias)
    yield from variant_lines(state, endpoint.key, given_name)
    yield from full_names.full_name_lines(state, endpoint, given_name, facts)
    yield from service_lines(state, endpoint, given_name)
    yield from query_limits.budget_lines(state, inquiry.view)
    if inquiry.name and inquiry.asked_server:
        yield describing.asked_server(inquiry.asked_server, is_replaced=not inquiry.answering_server)


def _about_rules_and_leases(state: Daemon, inquiry: Inquiry, facts: Facts) -> Iterator[Evidence]:
    """Yield which rules open the addresses of the name, and for how long they stay open."""
    verdict = verdict_for(state, inquiry)
    yield from describing.audit(verdict)
    if inquiry.name:
        yield from rule_evidence(state.plan.policy, inquiry.endpoint, inquiry.name)
    # A lease is left out if it opens nothing and fills no set, as after an edit has denied its name.
    if verdict and (verdict.allowed or verdict.audited) and not (facts.near_set and facts.free):
        yield from describing.leases(inquiry.place, inquiry.name, state.clock())
    yield from describing.after_lease(state, inquiry.place, inquiry.view, inquiry.name, inquiry.address)


def _about_elements(state: Daemon, inquiry: Inquiry, facts: Facts) -> Iterator[Evidence]:
    """Yield the sets that have the address."""
    # A denied name has no address, and the elements of other names say nothing about it.
    if not inquiry.address:
        return
    elements = elements_with(state, inquiry.place, inquiry.grants, inquiry.address)
    if facts.named_sets_only:  # No rule reads the sets `ep.*`, so the user has never met them.
        elements = (each for each in elements if each.spec not in inquiry.place.sets.values())
    yield from map(describing.element, islice(elements, SHOWN))


def _about_own_rules(inquiry: Inquiry, facts: Facts, own_rules: Answer) -> Iterator[Evidence]:
    """Yield what the user's rules do. An obstacle is reported elsewhere, and is not repeated here."""
    if own_rules.doubt:
        yield Evidence("rules", f"dnsproxy cannot tell what yours do with it: {own_rules.doubt}")
    elif own_rules.refuser and not facts.obstacle:
        yield Evidence("rules", f"{own_rules.refuser} refuses {own_rules.refused}")
    if own_rules.lookup and inquiry.target.name and not facts.obstacle:
        yield Evidence("rules", own_rules.lookup.message)


def _about_refusals(state: Daemon, inquiry: Inquiry) -> Iterator[Evidence]:
    """Yield when the endpoint was refused the name or the address."""
    key, target = inquiry.place.key, inquiry.target._replace(name=inquiry.name)
    refusals = (each for each in refusals_of(state, key) if is_about(each, target))
    yield from refusal_evidence(state, key, refusals)
    yield from shared_address_lines(inquiry.attempt, inquiry.name)


def _about_outages(state: Daemon, inquiry: Inquiry) -> Iterator[Evidence]:
    """Yield the files that are not in force, and the upstream servers that fail."""
    yield from describing.outages(state, upstreams_for(state, inquiry))
    if inquiry.reply and inquiry.reply.code == "SERVFAIL" and not inquiry.answering_server:
        yield from describing.tls_failures(state, inquiry.name)


def other_refusals(state: Daemon, inquiry: Inquiry) -> Iterator[Refusal]:
    """Yield what else the endpoint was just refused, and its application may need beside the target."""
    for refusal in wanted_refusals(state, inquiry.endpoint.key)[:SHOWN]:
        if refusal.last >= state.clock() - JUST and _is_about_another_need(inquiry, refusal):
            yield refusal


def _is_about_another_need(inquiry: Inquiry, refusal: Refusal) -> bool:
    if isinstance(refusal, SeenConnection):
        return not is_about(refusal, inquiry.target)
    verdict = inquiry.view.verdict(refusal.name)
    # A resolver also tries the name with each domain of its search list, and asks for reverse names.
    harmless = search_list.may_be_variant(refusal.name, inquiry.name) or is_reverse(plain(refusal.name))
    return not (verdict.allowed or verdict.audited or harmless)
