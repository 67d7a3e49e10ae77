"""The advice for a connection that a NetworkPolicy refuses.

It is one more NetworkPolicy, for one workload, one peer and one port. A rule in the refusing policy would
open the same for all pods that it selects, which is often the whole namespace.
"""

from __future__ import annotations

import json
import re
import shlex
from hashlib import blake2b
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.entries import workloads
from dnsproxy.explain.why.surroundings import CONNECTION, QUERIES, Obstacle
from dnsproxy.namemanager.elements import PROTOCOLS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.rules.compiled import Flow
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.sources.source import PluginRefusal, PodNetwork, Workload

# This node's rules show no drop. Another node may drop, or the plugin may ignore NetworkPolicies.
_UNCONFIRMED: Final = ", if the network plugin enforces that"


async def beside(
    found: Sequence[Obstacle],
    network: PodNetwork,
    pod: Endpoint,
    flow: Flow,
    addresses: Sequence[bytes],
    *,
    by_name: bool,
) -> list[Obstacle]:
    """Return the obstacles of a pod's flow, with NetworkPolicies in place of the rules that they explain.

    `found` are the obstacles on the node. `addresses` are all that the name of the target has.
    """
    destination = flow.translated or flow.original
    try:
        for_queries = await network.plugin_refusals(pod, None) if by_name else []
        # In a hairpin flow, a pod reaches itself through a Service.
        for_connection = [] if flow.hairpin else await network.plugin_refusals(pod, destination)
    except DnsproxyError as error:
        unknown = Obstacle(f"cannot read the NetworkPolicies: {error}", "", certain=False)
        return [*found, unknown]
    refused = {QUERIES: for_queries, CONNECTION: for_connection}
    subjects = [what for what, refusals in refused.items() if refusals]
    others = [obstacle for obstacle in found if obstacle.subject not in subjects]
    is_enforced = len(others) < len(found)  # a rule on this node drops some of that
    explained = []
    for what in subjects:
        obstacle = _obstacle(refused[what], what, addresses if what == CONNECTION else ())
        if not is_enforced:
            problem = obstacle.problem + _UNCONFIRMED
            obstacle = obstacle._replace(problem=problem, certain=False, is_unconfirmed_policy=True)
        explained.append(obstacle._replace(subject=what))
    return explained + others


def suspect(obstacles: Sequence[Obstacle]) -> Obstacle | None:
    """Return the NetworkPolicies that may be the reason why a connection gets no answer."""
    unconfirmed = [obstacle for obstacle in obstacles if obstacle.is_unconfirmed_policy]
    return next((obstacle for obstacle in unconfirmed if obstacle.subject == CONNECTION), None)


def as_evidence(obstacle: Obstacle) -> str:
    """Return the line for an obstacle that is not the main answer of `why`.

    An unconfirmed NetworkPolicy may never become the main answer, so its fix is shown here.
    """
    if obstacle.is_unconfirmed_policy:
        return f"{obstacle.problem}; to allow it: {obstacle.fix}"
    return obstacle.problem


def _obstacle(refusals: Sequence[PluginRefusal], what: str, addresses: Sequence[bytes]) -> Obstacle:
    of_dns = what == QUERIES
    problem = f"{what} {'are' if of_dns else 'is'} refused by {' and by '.join(map(_names, refusals))}"
    for refusal in refusals:
        for end in filter(None, (refusal.subject, refusal.peer)):
            if not end.labels:  # an empty selector would select the whole namespace
                command = f"kubectl label pod --namespace {end.namespace} {end.name} app=NAME"
                return Obstacle(problem, f"{command}   # a NetworkPolicy selects by labels; then ask again")
    documents = [_policy(refusal, addresses, of_dns=of_dns) for refusal in refusals]
    commands = [f"echo {shlex.quote(json.dumps(each))} | kubectl apply -f -" for each in documents]
    remark = ""
    if addresses and refusals[0].peer is None:
        remark = "   # addresses change; docs/kubernetes.md has a rule that leaves them to dnsproxy"
    return Obstacle(problem, "; ".join(commands) + remark)


def _names(refusal: PluginRefusal) -> str:
    kind = "NetworkPolicy" if len(refusal.policies) == 1 else "NetworkPolicies"
    keys = ", ".join(f"{refusal.subject.namespace}/{name}" for name in refusal.policies)
    return f"the {kind} {keys} ({refusal.direction})"


def _policy(refusal: PluginRefusal, addresses: Sequence[bytes], *, of_dns: bool) -> dict[str, object]:
    """Return a NetworkPolicy that allows the refused connection. For DNS, it has both UDP and TCP."""
    peers: list[object]
    if refusal.peer is not None:
        namespace = {"matchLabels": {"kubernetes.io/metadata.name": refusal.peer.namespace}}
        peers = [{"namespaceSelector": namespace, "podSelector": {"matchLabels": _labels(refusal.peer)}}]
    else:
        peers = [{"ipBlock": {"cidr": str(ip_network(each))}} for each in addresses or [refusal.address]]
    protocol, number = refusal.port
    protocols = ("UDP", "TCP") if of_dns else (PROTOCOLS[protocol].upper(),)
    rule = {
        "to" if refusal.direction == "egress" else "from": peers,
        "ports": [{"port": number, "protocol": name} for name in protocols],
    }
    # Select only pods that are isolated already. For any other, this policy would close everything else.
    subject_labels = _labels(refusal.subject) | refusal.pod_selector.get("matchLabels", {})
    spec = {
        "podSelector": {**refusal.pod_selector, "matchLabels": subject_labels},
        "policyTypes": [refusal.direction.capitalize()],
        refusal.direction: [rule],
    }
    # Other content gets another name, so that it replaces no earlier advice.
    digest = blake2b(json.dumps(spec, sort_keys=True).encode(), digest_size=3).hexdigest()
    labels = refusal.subject.labels
    app = labels.get("app.kubernetes.io/name") or labels.get("app") or refusal.subject.name
    name = f"allow-{re.sub('[^a-z0-9]', '-', app.lower())[:63]}-{digest}"
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": refusal.subject.namespace},
        "spec": spec,
    }


def _labels(pod: Workload) -> dict[str, str]:
    return workloads.stable_labels(pod.labels) or dict(pod.labels)
