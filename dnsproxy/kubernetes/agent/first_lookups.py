"""Looks up the exact names of a running pod's first policy, before that policy comes into force.

The pod has asked for these names while nobody was watching. Without their addresses, the policy would cut the
connections that it allows. During the lookups the policy waits, as one does for its peers (interim.py).
proxy/own_lookups/first_answers.py keeps the answers until the policy is in force.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.own_lookups.first_answers import LONGEST_WAIT, MOST_LOOKUPS, exact_names

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from dnsproxy.kubernetes.agent.interim import Assignment
    from dnsproxy.kubernetes.agent.policies import Policy
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.sources.source import LookUp

REST: Final = 60.0  # seconds until the same pod can wait again


class FirstLookups:
    """Runs the lookups, once the daemon has set `look_up`. `done` is called when a policy need not wait."""

    def __init__(self, done: Callable[[], None]) -> None:
        self.look_up: LookUp | None = None
        self._done = done
        self._group: asyncio.TaskGroup | None = None
        self._tasks: dict[tuple[Policy, str], asyncio.Task[None]] = {}  # by policy and pod
        self._began: dict[str, float] = {}  # when each pod began to wait, by its key

    def start(self, group: asyncio.TaskGroup) -> None:
        """Run the lookups in this group from now on."""
        self._group = group

    def waiting(self, wanted: Assignment, in_force: Assignment) -> set[Policy]:
        """Start the lookups for the policies that are new to a pod, and return the unfinished ones."""
        new = _new_pairs(wanted, in_force)
        self._tasks = {pair: task for pair, task in self._tasks.items() if pair[0] in new}
        if self.look_up is None or self._group is None or not new:
            return set()
        now = asyncio.get_running_loop().time()
        self._began = {key: began for key, began in self._began.items() if now - began < REST}
        # A pod waits for a short time only. Otherwise a tenant could change its own policy again and again,
        # and so keep the pod from all other policies.
        patient = (pod for pod in in_force.pods if now - self._began.get(pod.key, now) < LONGEST_WAIT)
        # The queries of a restricted pod have come through the proxy, so it needs no lookups.
        unrestricted = {pod.key: pod for pod in patient if not _is_restricted(pod, in_force)}
        for policy, candidates in new.items():
            pods = [
                pod for pod in candidates if pod.key in unrestricted and (policy, pod.key) not in self._tasks
            ]
            lookups = [
                (unrestricted[key], name) for key, name in islice(_lookups(policy, pods), MOST_LOOKUPS)
            ]
            if lookups:
                self._began = {pod.key: now for pod, _ in lookups} | self._began
                task = self._group.create_task(self.look_up(lookups, LONGEST_WAIT))
                task.add_done_callback(lambda _: self._done())
                self._tasks |= {(policy, pod.key): task for pod in pods if policy.selects(pod)}
        return {policy for (policy, _), task in self._tasks.items() if not task.done()}


def _new_pairs(wanted: Assignment, in_force: Assignment) -> dict[Policy, Sequence[Endpoint]]:
    """Return the pods that each policy may be new to: all if it is new on this node, else relabelled ones."""
    former = {pod.key: pod for pod in in_force.pods}
    relabelled = [pod for pod in wanted.pods if former.get(pod.key, pod).labels != pod.labels]
    known = set(in_force.policies)
    pairs: dict[Policy, Sequence[Endpoint]] = {}
    for policy in wanted.policies:
        if policy not in known:
            pairs[policy] = wanted.pods
        elif pods := [pod for pod in relabelled if not policy.selects(former[pod.key])]:
            pairs[policy] = pods
    return pairs


def _is_restricted(pod: Endpoint, assignment: Assignment) -> bool:
    statements = (statement for policy in assignment.policies for statement in policy.statements_for(pod))
    return any(statement.default_deny and not statement.audit for statement in statements)


def _lookups(policy: Policy, pods: list[Endpoint]) -> Iterator[tuple[str, bytes]]:
    for pod in pods:
        for name in exact_names(policy.statements_for(pod)):
            yield pod.key, name
