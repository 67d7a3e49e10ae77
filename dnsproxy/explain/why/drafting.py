"""Finds the entry of a policy that opens a target, for the drafts of the admin API.

It uses the facts and the causes of `diagnosis.py`, but as they would be if the policy were enforced.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.explain.entries.proposal import Blocked, NoProposal, propose
from dnsproxy.explain.why import judge
from dnsproxy.explain.why.causes import MissingRule, explain
from dnsproxy.explain.why.collecting import collect_facts
from dnsproxy.explain.why.inquiry import look_up, read_inquiry, verdict_for
from dnsproxy.explain.why.special_cases import caveat_of, outside_of_policy

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.entries.proposal import Proposal
    from dnsproxy.explain.why.facts import Facts
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.explain.why.targets import Target
    from dnsproxy.namemanager.plan import Place


async def missing_entry(state: Daemon, place: Place, target: Target) -> Proposal | NoProposal:
    """Return the entry that the policy lacks for a target, also if nothing is refused at present."""
    inquiry = read_inquiry(state, place, target)
    explanation = outside_of_policy(state, inquiry)
    if explanation is None:
        facts = await _facts_if_enforced(state, inquiry)
        explanation = explain(facts)
        if explanation.fine and any(grant.until for grant in inquiry.grants.grants):
            return _entry_for(inquiry.target, facts)  # A timed grant hides the missing rule.
    if isinstance(explanation, MissingRule):
        return explanation.proposal
    if explanation.fine:
        return NoProposal(explanation.answer)
    return NoProposal(f"{explanation.answer}\n{explanation.advice}")


async def entry_as_given(state: Daemon, place: Place, target: Target) -> Proposal | NoProposal:
    """Return an entry for a target as it was given, even if the policy does not lack one."""
    inquiry = read_inquiry(state, place, target)
    if caveat := caveat_of(state, inquiry.endpoint):
        return NoProposal(f"{caveat.answer}\n{caveat.advice}")
    return _entry_for(inquiry.target, await _facts_if_enforced(state, inquiry))


async def _facts_if_enforced(state: Daemon, inquiry: Inquiry) -> Facts:
    """Complete an inquiry, and return the facts as they would be if the policy were enforced."""
    inquiry = await look_up(state, inquiry, ask=state.plan.policy.restricts(inquiry.endpoint))
    facts, _ = await collect_facts(state, inquiry)
    # Leave out what hides a missing rule: audit mode, a firewall that is down, a stray policy.
    facts = replace(facts, free="", link="", trouble="", unloaded="", stray="")
    return _with_audited_denials(state, inquiry, facts)


def _with_audited_denials(state: Daemon, inquiry: Inquiry, facts: Facts) -> Facts:
    """Add the denials that audit mode hides. They would override a new entry when the audit ends."""
    verdict = verdict_for(state, inquiry)
    if verdict and verdict.by_deny and verdict.rule and not facts.denier:
        return replace(facts, denied=verdict.reason, denier=judge.rule_place(verdict.rule))
    connections = state.plan.policy.connections(inquiry.endpoint)
    if connections.audited and inquiry.address and not facts.barred:
        return replace(facts, barred=judge.denial(connections, [inquiry.address], inquiry.likely_port))
    return facts


def _entry_for(target: Target, facts: Facts) -> Proposal | NoProposal:
    """Return an entry with the port of the target, and not with one that `look_up` has found."""
    ports = [target.port] if target.port else None
    if facts.by_address:
        return propose(Blocked(address=facts.address, ports=ports, denial=facts.barred))
    return propose(replace(facts.blocked, address="", ports=ports, port_is_unknown=ports is None))
