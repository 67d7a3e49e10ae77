"""Adds to an explanation what the user can do: commands that allow the target, and entries for a policy."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from dnsproxy.explain.entries.homes import Home
from dnsproxy.explain.learn.changing_ports import may_be_random
from dnsproxy.explain.why.causes import (
    Explanation,
    MissingRule,
    first_policy,
    missing_annotations,
    missing_rule,
    saving_command,
)
from dnsproxy.explain.why.evidence import ADVICE, GRANT, PRIVATE_ADDRESS, Evidence
from dnsproxy.explain.why.inquiry import is_service
from dnsproxy.explain.why.private_addresses import left_out_of_sets
from dnsproxy.explain.why.refusals import RECENT, SHOWN, is_about
from dnsproxy.explain.why.targets import Target, name_in_commands
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.causes import Explained
    from dnsproxy.explain.why.facts import Facts
    from dnsproxy.explain.why.inquiry import Inquiry


def with_commands(state: Daemon, inquiry: Inquiry, facts: Facts, explanation: Explanation) -> Explained:
    """Add the errors in the endpoint's own policy, and the ways to get a missing entry, now or for good."""
    endpoint, policy = inquiry.endpoint, state.plan.policy
    errors = [str(error) for error in state.rulebook.errors() if error.file == endpoint.key]
    lines = [Evidence("error", text) for text in errors]
    if isinstance(explanation, MissingRule):
        proposal = explanation.proposal
        # A timed grant opens no address inside the cluster.
        is_inside = is_service(state, endpoint, proposal.subject)
        recipient = name_in_commands(endpoint, state.machine_in_commands)
        if not is_inside and (command := proposal.as_grant(recipient, is_pod=endpoint.is_pod)):
            lines.append(Evidence(GRANT, command))
        if errors and facts.home is Home.LABEL:
            # The label may have the entry already, and allows nothing while it has an error.
            advice = "# first fix the error in its labels, shown below, and recreate the container"
            explanation = Explanation(explanation.answer, advice)
    lines += saving_command(explanation, endpoint, state.machine_in_commands)
    if isinstance(explanation, MissingRule) and _has_changing_ports(state, inquiry):
        lines += _offer_all_ports(state, inquiry, facts, explanation)
    lines += first_policy(explanation, policy, endpoint)
    lines += missing_annotations(policy, endpoint, governed=state.plan.governs(endpoint))
    return explanation, lines


def _has_changing_ports(state: Daemon, inquiry: Inquiry) -> bool:
    """Tell whether the port in question is one of several high ones that were refused at this server."""
    if inquiry.port is None or not may_be_random(inquiry.port):
        return False
    server = Target(name=inquiry.name) if inquiry.name else Target(address=inquiry.address)
    since = state.clock() - RECENT
    refused = {
        (each.protocol, each.port)
        for each in state.seen.connections(inquiry.place.key)
        if is_about(each, server) and each.last >= since and not each.audited
    }
    return sum(map(may_be_random, refused)) > 1


def _offer_all_ports(
    state: Daemon, inquiry: Inquiry, facts: Facts, narrow: MissingRule
) -> Iterator[Evidence]:
    """Yield the entry without ports. It comes second, since a client can make any server look like this."""
    if narrow.proposal.ports is None:
        return
    # A set cannot hold all ports but some, so the entry would be an error beside a denial of ports.
    if facts.sets_only and facts.default_sets.port_denial:
        return
    remark = "that opens all its ports" + (", without a check of the server name" if facts.checked else "")
    offer = MissingRule.of(narrow.answer, replace(narrow.proposal, ports=None), facts, remark)
    yield Evidence(
        "also", "several high ports were refused; if it takes a new one each time, as passive FTP does:"
    )
    yield Evidence(ADVICE, offer.advice)
    yield from saving_command(offer, inquiry.endpoint, state.machine_in_commands)


def with_private_addresses(
    state: Daemon, inquiry: Inquiry, facts: Facts, explanation: Explanation
) -> Explained:
    """Offer an entry for the addresses that stay out of the sets without being the cause.

    The explanation stays as `fine` as it was, so the exit code does not change.
    """
    unpermitted = (each for each in left_out_of_sets(state, inquiry) if not addresses.is_own(each))
    private = tuple(map(addresses.to_text, islice(unpermitted, SHOWN)))
    fills_sets = inquiry.grants.allowing and facts.opens != frozenset()
    has_offer = facts.missed_set or isinstance(explanation, MissingRule)
    if not (private and fills_sets) or facts.opened or has_offer:
        return explanation, []
    answer = f"{facts.name} leads to the private address {private[0]}, which goes into no set"
    # The entry gets the ports that the name has now, and not the port of the question.
    offer = missing_rule(answer, replace(facts, port=None, private=private[0], more_private=private[1:]))
    if not isinstance(offer, MissingRule):
        return explanation, []
    note = Evidence(PRIVATE_ADDRESS, f"{private[0]} goes into no set; add `cidrs` only if you expect it")
    if explanation.fine and facts.private and facts.sets_only:
        # The sets stay empty, which is the main news.
        saving = saving_command(offer, inquiry.endpoint, state.machine_in_commands)
        evidence = [*saving, note, Evidence("also", explanation.answer)]
        return Explanation(answer, offer.advice, fine=True), evidence
    return explanation, [note, Evidence(ADVICE, offer.advice)]
