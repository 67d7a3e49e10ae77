"""What is in force while some policies wait for a list of their peers, such as that of all pods.

Such a policy cannot be enforced yet: its denials would be empty, and so would its permissions. A running pod
that it selects keeps the policies that it had, and a new one stays unknown. A policy that is kept stays in
force for all pods that it selects. Other pods notice nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from dnsproxy.kubernetes.agent.policies import Policy
    from dnsproxy.rules.endpoints import Endpoint


class Assignment(NamedTuple):
    """The pods of this node, and the policies that select them."""

    pods: Sequence[Endpoint] = ()
    policies: Sequence[Policy] = ()


def while_waiting(wanted: Assignment, in_force: Assignment, waiting: Collection[Policy]) -> Assignment:
    """Return as much of `wanted` as can be enforced without the policies that are `waiting`."""
    ready = [policy for policy in wanted.policies if policy not in waiting]
    running = {_identity(pod): pod for pod in in_force.pods}
    pods, newcomers = [], []
    kept: dict[Policy, None] = {}
    for pod in wanted.pods:
        former = running.get(_identity(pod))
        if former is None:
            newcomers.append(pod)
        elif any(policy.selects(pod) for policy in waiting):
            # Its old labels and deleted policies stay too. Without them it could be free for a while.
            pods.append(former)
            current = {policy.latest.reference: policy for policy in ready if policy.selects(former)}
            for policy in in_force.policies:
                successor = current.get(policy.latest.reference)
                # A restriction that the new version lacks may have moved into a policy that waits.
                replaced = successor and _restrictions(successor, former) >= _restrictions(policy, former)
                if policy.selects(former) and not replaced:
                    kept[policy] = None
        else:
            pods.append(pod)
    # A new pod stays unknown if it would lack one of its policies, or would get an outdated one.
    pods += [pod for pod in newcomers if not any(policy.selects(pod) for policy in (*waiting, *kept))]
    return Assignment(pods, [*kept, *ready])


def _restrictions(policy: Policy, pod: Endpoint) -> set[object]:
    """Return the ways in which a policy refuses connections of a pod."""
    restrictions: set[object] = set()
    for statement in policy.statements_for(pod):
        if statement.refuses:
            restrictions.update((denial.peers, denial.ports) for denial in statement.denials)
            restrictions.update(pattern for pattern, _ in statement.denied_names)
            if statement.default_deny:
                restrictions.add("default deny")
    return restrictions


def _identity(pod: Endpoint) -> tuple[object, ...]:
    """Return what tells pods apart. A successor can have the same name and address, but not the link."""
    return pod.key, pod.prefixes, pod.links
