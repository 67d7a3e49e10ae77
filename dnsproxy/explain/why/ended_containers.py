"""The refusals of containers that are gone, such as the steps of `docker build` and those of `run --rm`.

They have no endpoint any more, but their workload keeps their labels and their record
(proxy/records/workloads.py).
"""

from __future__ import annotations

from functools import lru_cache, partial
from ipaddress import ip_network
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.explain.entries import homes, overrides
from dnsproxy.explain.entries.homes import Home
from dnsproxy.explain.entries.proposal import Blocked, NoProposal, propose
from dnsproxy.explain.entries.server_names import checks_by_port
from dnsproxy.explain.why import judge
from dnsproxy.explain.why.causes import Explained, Explanation, explain_by_files
from dnsproxy.explain.why.refusals import (
    RECENT,
    is_about,
    plain,
    refusal_evidence,
    refusal_text,
    refusals_of,
    target_of,
)
from dnsproxy.explain.why.variants import time_for_order
from dnsproxy.observe import search_list
from dnsproxy.proxy.records.seen_entries import SeenName
from dnsproxy.rules import containers
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.rules.private_addresses import name_may_open
from dnsproxy.util.times import relative
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.refusals import Refusal
    from dnsproxy.explain.why.targets import Target
    from dnsproxy.rules.grants import Grant


_ANY_ADDRESS = ip_network("0.0.0.0/0"), ip_network("::/0")


class Ended(NamedTuple):
    """A container that is gone, and one of its refusals."""

    endpoint: Endpoint
    refusal: Refusal


def last_refusal(state: Daemon, target: Target | None = None, name: str = "") -> Ended | None:
    """Return the last refusal of the container with a `name`, or else a recent one of any."""
    refused_at = partial(time_for_order, None)
    found = []
    for key, workload in state.exchange.seen.workloads.known.items():
        # Skip containers that are still there, and Compose services, whose key is not that of a container.
        if workload.left_at is None or key != workload.endpoint:
            continue
        if name and key not in (name, f"{containers.SOURCE}/{name}"):
            continue
        if not name and workload.left_at < state.clock() - RECENT:
            continue
        if refusals := [each for each in refusals_of(state, key) if target is None or is_about(each, target)]:
            found.append((workload, sorted(refusals, key=refused_at, reverse=True)))
    if not found:
        return None
    workload, refusals = max(found, key=lambda pair: refused_at(pair[1][0]))
    endpoint = _stand_in(workload.endpoint, tuple(workload.labels.items()), tuple(workload.inherited.items()))
    return Ended(endpoint, _without_variants(refusals)[0])


@lru_cache(256)  # A policy remembers each endpoint object that it was asked about.
def _stand_in(
    key: str, labels: tuple[tuple[str, str], ...], inherited: tuple[tuple[str, str], ...]
) -> Endpoint:
    """Return an endpoint with the labels of an ended container, so that the same policies select it."""
    namespace, _, name = key.partition("/")
    return Endpoint(
        namespace, name, dict(labels), _ANY_ADDRESS, source=containers.SOURCE, inherited=dict(inherited)
    )


def _without_variants(refusals: list[Refusal]) -> list[Refusal]:
    """Return the refusals that are not for a variant from a search list, or all if none would be left."""
    names = [each for each in reversed(refusals) if isinstance(each, SeenName)]
    asked = {each.name: search_list.Asked(each.first, each.last) for each in names}
    variants = search_list.wanted_names(asked, lambda _name, _when: False)
    wanted = [each for each in refusals if not (isinstance(each, SeenName) and each.name in variants)]
    return wanted or refusals


def explain(state: Daemon, ended: Ended, asked: Target | None = None) -> Explained:
    """Return the explanation and the evidence, with advice for the next container of that kind."""
    endpoint, refusal = ended
    target, subject = target_of(state, refusal), refusal_text(state, refusal)
    if isinstance(refusal, SeenName):
        target = target._replace(port=asked.port if asked else None)  # A refused lookup has no port.
    elif refusal.names and not target.name:
        target = target._replace(name=refusal.names[0])
        subject = f"{plain(target.name)} at {subject}"
    kind = "a build step" if endpoint.name.startswith("buildkit-") else "a container"
    when = relative(state.clock() - refusal.last)
    answer = f"{subject} was refused {when} to {endpoint.key}, {kind} that has ended"
    evidence = list(
        refusal_evidence(state, endpoint.key, _without_variants(refusals_of(state, endpoint.key)))
    )
    home = homes.home_of(endpoint)
    # The policy of a label has gone with its container, so only files can be judged again.
    if home is Home.FILE and _is_allowed_now(state, endpoint, target):
        return Explanation(f"{answer}; its policy allows that now", "# run it again", fine=True), evidence
    proposal = propose(_blocked(state, ended, target))
    if isinstance(proposal, NoProposal):
        return Explanation(answer, f"# {proposal.reason}"), evidence
    return Explanation(
        answer, homes.as_advice(proposal, home, homes.policy_of(state.plan.policy, endpoint))
    ), evidence


def _is_allowed_now(state: Daemon, endpoint: Endpoint, target: Target) -> bool:
    policy = state.plan.policy
    if not target.address:
        return explain_by_files(policy, state.endpoints(), endpoint, target, governed=True)[0].fine
    grants: tuple[Grant, ...] = ()
    if target.name:
        of_name = policy.view(endpoint).grants(target.name)
        if state.plan.permits(of_name, target.address):
            grants = of_name.grants
    flow = Flow(Destination(target.address, target.port), local=state.plan.force.is_local(target.address))
    decision = decide(policy.connections(endpoint).enforced, flow, lambda _: grants)
    return decision.allowed and not decision.checked  # It has shown no name that a check could pass.


def _blocked(state: Daemon, ended: Ended, target: Target) -> Blocked:
    """Describe a refused target for `propose`, with the denial that would override a new entry."""
    policy, force = state.plan.policy, state.plan.force
    endpoint, refusal = ended
    name = address = denial = ""
    private: tuple[str, ...] = ()
    if target.name:
        name, denial = plain(target.name), overrides.of_name(policy, endpoint, target.name)
    if isinstance(refusal, SeenName) and refusal.verdict.by_deny and homes.home_of(endpoint) is Home.LABEL:
        denial = denial or "its label dnsproxy.deny"
    if target.address:
        address = addresses.to_text(target.address)
        denial = denial or judge.denial(policy.connections(endpoint), [target.address], target.port)
        if not name_may_open(target.address, force.private, inside=force.inside):
            private = (address,)
    return Blocked(
        name=name,
        address=address,
        ports=[target.port] if target.port else None,
        port_is_unknown=target.port is None,
        private=private,
        denial=denial,
        checked=checks_by_port(policy, endpoint),
    )
