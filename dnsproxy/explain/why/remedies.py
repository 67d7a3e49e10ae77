"""Adds to an explanation what the user can do: commands that allow the target, and entries for a policy."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from dnsproxy.explain.entries.homes import Home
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
from dnsproxy.explain.why.refusals import SHOWN
from dnsproxy.explain.why.targets import name_in_commands
from dnsproxy.wire import addresses

if TYPE_CHECKING:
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
    lines += first_policy(explanation, policy, endpoint)
    lines += missing_annotations(policy, endpoint, governed=state.plan.governs(endpoint))
    return explanation, lines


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
