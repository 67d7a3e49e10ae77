"""Explains why one endpoint can or cannot reach one target. `diagnose` is the list of steps.

`why.py` has the model, an example, and the file of each step. The other functions here are the steps that
can lead to another target, and so call `diagnose` again. That ends: a name of multicast DNS leads to an
address, a short name to a full one, and the diagnosis of another refusal is brief, so it leads to no third.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.explain.status import multicast_dns
from dnsproxy.explain.why import causes, evidence_lines, guest_dns, network_policies, remedies, special_cases
from dnsproxy.explain.why.causes import Explanation
from dnsproxy.explain.why.collecting import collect_facts
from dnsproxy.explain.why.evidence import ADVICE, MDNS, Evidence
from dnsproxy.explain.why.inquiry import look_up, read_inquiry
from dnsproxy.explain.why.refusals import plain, refusal_text, target_of
from dnsproxy.explain.why.targets import Target
from dnsproxy.explain.why.trial_connection import try_connecting
from dnsproxy.linux import avahi
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.causes import Explained
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.namemanager.plan import Place


async def diagnose(state: Daemon, place: Place, target: Target, *, brief: bool = False) -> Explained:
    """Return the explanation and the evidence. With `brief`, an open target is not examined further."""
    # Settle what the question is about. If no policy decides it, we send no query.
    inquiry = read_inquiry(state, place, target)
    if outside := special_cases.outside_of_policy(state, inquiry):
        return outside, []
    inquiry = await look_up(state, inquiry, ask=True)

    # Some questions are really about another target, or about a DNS message instead of a connection.
    if special_cases.is_multicast_name(state, inquiry):
        return await _diagnose_multicast_name(state, inquiry, brief=brief)
    if full_name := special_cases.searched_name(state, inquiry):
        return await _diagnose_full_name(state, inquiry, full_name, brief=brief)
    if transfer := special_cases.refused_transfer(state, inquiry):
        return transfer, []
    if intercepted := special_cases.intercepted_queries(state, inquiry):
        return intercepted, []

    # Collect the facts, and choose the cause.
    facts, path = await collect_facts(state, inquiry)
    explanation = causes.explain(facts)
    if explanation.fine and brief:
        return explanation, []

    # If we let the connection pass, the server itself may be the cause.
    if explanation.fine and (failure := await try_connecting(state, inquiry, facts, path)):
        facts = replace(facts, down=failure, obstacle=network_policies.suspect(path.obstacles))
        explanation = causes.explain(facts)

    # Add what the user can do, and what is known besides.
    explanation, private_offer = remedies.with_private_addresses(state, inquiry, facts, explanation)
    explanation, commands = remedies.with_commands(state, inquiry, facts, explanation)
    evidence = [
        *commands,
        *await evidence_lines.about_senders(state, inquiry),
        *private_offer,
        *evidence_lines.about_target(state, inquiry, facts, path, is_fine=explanation.fine),
    ]
    is_denied_to_host = facts.denied and inquiry.endpoint is state.endpoints().host
    explanation, evidence = await _with_other_problems(state, inquiry, explanation, evidence)
    # A DNS server on this host may have asked on behalf of a guest, such as a virtual machine.
    if is_denied_to_host:
        return guest_dns.explain(state, inquiry.name, explanation, evidence)
    return explanation, evidence


async def _diagnose_multicast_name(state: Daemon, inquiry: Inquiry, *, brief: bool) -> Explained:
    """Explain a name of Avahi by its address. Such a lookup never passes the proxy, so it opens nothing."""
    if blocked := special_cases.blocked_multicast(state):
        return blocked
    name = plain(inquiry.name)
    address = await asyncio.to_thread(avahi.resolve, name)
    if not address:
        return special_cases.unanswered_multicast(name)
    by_address = Target(address=address, port=inquiry.target.port)
    explanation, evidence = await diagnose(state, inquiry.place, by_address, brief=brief)
    text = f"{name} is {addresses.to_text(address)}. {multicast_dns.BY_ADDRESS}"
    return explanation, [*evidence, Evidence(MDNS, text)]


async def _diagnose_full_name(state: Daemon, inquiry: Inquiry, full_name: bytes, *, brief: bool) -> Explained:
    """Explain a short name by the full name that a resolver makes of it."""
    by_full_name = inquiry.target._replace(name=full_name)
    explanation, evidence = await diagnose(state, inquiry.place, by_full_name, brief=brief)
    text = f"{plain(inquiry.name)} has no address, so a resolver's search list leads to {plain(full_name)}"
    return explanation, [*evidence, Evidence("search", text)]


async def _with_other_problems(
    state: Daemon, inquiry: Inquiry, explanation: Explanation, evidence: list[Evidence]
) -> Explained:
    """Add what may break the application even if the target is open."""
    saved_copy = state.surroundings.saved()  # A saved ruleset of the user's may have a copy of our table.
    is_open_name = explanation.fine and inquiry.target.name
    if is_open_name:
        evidence = [*evidence, *await _advice_for_other_refusal(state, inquiry)]
    if not saved_copy:
        return explanation, evidence
    # Nothing is wrong with an open name, so the copy becomes a part of the answer. Otherwise it is evidence.
    if is_open_name:
        answer = f"{explanation.answer}; but {saved_copy.message}"
        return Explanation(answer, saved_copy.fix, fine=True), evidence
    return explanation, [*evidence, Evidence("beside", saved_copy.message)]


async def _advice_for_other_refusal(state: Daemon, inquiry: Inquiry) -> list[Evidence]:
    """Return the advice for something else that is still closed, such as the target of an HTTP redirect."""
    for refusal in evidence_lines.other_refusals(state, inquiry):
        other, _ = await diagnose(state, inquiry.place, target_of(state, refusal), brief=True)
        if not other.fine:
            text = f"it was just refused {refusal_text(state, refusal)}; if the app needs that:"
            return [Evidence("also", text), Evidence(ADVICE, other.advice)]
    return []
