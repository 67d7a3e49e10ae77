"""Finds the entry of a policy that opens a target, for the drafts of the admin API.

It uses the facts and the causes of `diagnosis.py`, but as they would be if the policy were enforced.
"""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.explain.entries.proposal import Blocked, NoProposal, propose
from dnsproxy.explain.why import judge
from dnsproxy.explain.why.causes import MissingRule, explain
from dnsproxy.explain.why.collecting import collect_facts
from dnsproxy.explain.why.inquiry import look_up, read_inquiry, verdict_for
from dnsproxy.explain.why.special_cases import caveat_of, outside_of_policy
from dnsproxy.explain.why.targets import Target, read_target
from dnsproxy.rules.entries import with_each_port
from dnsproxy.sources.documents.fields import parse_ports

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.entries.proposal import Proposal
    from dnsproxy.explain.why.facts import Facts
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.namemanager.plan import Place


MOST_PORTS: Final = 20  # in one list; the facts are collected for each

_match_range = re.compile(r"(.+):(\d+)-(\d+)(/\w+)?").fullmatch


class WantedPorts(NamedTuple):
    """A target for a rule. Unlike one for `why`, it can have a range of ports, or every port."""

    target: Target  # with the first port of a range
    last_port: int | None = None
    every_port: bool = False


def read_wanted(text: str) -> list[WantedPorts]:
    """Read a target, which may end with `:80,443`, `:8000-8010/UDP` or `:*`. ValueError if it is invalid."""
    if text.endswith(":*"):
        return [WantedPorts(read_target(text.removesuffix(":*")), every_port=True)]
    texts = with_each_port(text)
    if len(texts) > MOST_PORTS:
        raise ValueError(f"a rule can list at most {MOST_PORTS} ports: write a range, such as 8000-8100")
    wanted = []
    for each in texts:
        port_range = _match_range(each)
        if port_range or len(texts) > 1:
            parse_ports(each.rpartition(":")[2])  # This explains what is wrong with the port.
        if port_range:
            host, first, last, protocol = port_range.groups("")
            wanted.append(WantedPorts(read_target(f"{host}:{first}{protocol}"), int(last)))
        else:
            wanted.append(WantedPorts(read_target(each)))
    return wanted


async def entry_for_wanted(
    state: Daemon, place: Place, wanted: Sequence[WantedPorts], *, advised: bool
) -> Proposal | NoProposal:
    """Return one entry with all wanted ports. With `advised`, there is none unless the policy lacks it."""
    target = wanted[0].target
    # `why` judges a single port. The policy may have that one, and still lack the others.
    if advised and list(wanted) == [WantedPorts(target)]:
        return await missing_entry(state, place, target)
    proposals = []
    for each, last_port, every_port in wanted:
        proposal = await entry_as_given(state, place, each, every_port=every_port)
        if isinstance(proposal, NoProposal):
            return proposal
        if last_port is not None and proposal.ports:
            proposal = replace(proposal, ports=tuple(_up_to(port, last_port) for port in proposal.ports))
        proposals.append(proposal)
    if len(proposals) == 1:
        return proposals[0]
    all_ports = dict.fromkeys(chain.from_iterable(proposal.ports or () for proposal in proposals))
    remarks = dict.fromkeys(proposal.remark for proposal in proposals if proposal.remark)
    return replace(proposals[0], ports=tuple(all_ports), remark="; ".join(remarks))


def _up_to(port: str, last: int) -> str:
    first, slash, protocol = port.partition("/")
    return f"{first}-{last}{slash}{protocol}"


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


async def entry_as_given(
    state: Daemon, place: Place, target: Target, *, every_port: bool = False
) -> Proposal | NoProposal:
    """Return an entry for a target as it was given, even if the policy does not lack one."""
    inquiry = read_inquiry(state, place, target)
    if caveat := caveat_of(state, inquiry.endpoint):
        return NoProposal(f"{caveat.answer}\n{caveat.advice}")
    return _entry_for(inquiry.target, await _facts_if_enforced(state, inquiry), every_port=every_port)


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


def _entry_for(target: Target, facts: Facts, *, every_port: bool = False) -> Proposal | NoProposal:
    """Return an entry with the port of the target, and not with one that `look_up` has found."""
    ports = [target.port] if target.port else None
    if facts.by_address:
        return propose(Blocked(address=facts.address, ports=ports, denial=facts.barred))
    is_unknown = ports is None and not every_port
    return propose(replace(facts.blocked, address="", ports=ports, port_is_unknown=is_unknown))
