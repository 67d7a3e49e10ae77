"""What `kubectl get` shows of a policy: the condition `Accepted` in its status.

Every agent reads every policy, and a few of them write its condition. If those nodes have no agent, the
others step in, in growing groups.
"""

from __future__ import annotations

import asyncio
import random
import time
from datetime import UTC, datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

import structlog

from dnsproxy.kubernetes.agent.policies import is_about_ingress
from dnsproxy.kubernetes.api.client import ApiError
from dnsproxy.util.beat import beat

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.errors import Problem
    from dnsproxy.kubernetes.agent.cluster import Cluster
    from dnsproxy.kubernetes.agent.policies import Policies, Policy
    from dnsproxy.kubernetes.api.client import Client, Json, Resource

TYPE: Final = "Accepted"
REPORTERS: Final = 3  # nodes that report on one policy at once
STEP_IN: Final = 5.0  # seconds without a condition after which twice as many nodes write it
PERIOD: Final = 1.0  # seconds between two rounds
WRITES_AT_ONCE: Final = 20
WRITE_PAUSE: Final = 0.05  # seconds
LONGEST_PAUSE: Final = 300.0  # seconds for which a kind of policy is left alone after repeated errors
MAX_MESSAGE: Final = 1_000  # characters

log = structlog.get_logger("dnsproxy")


class Outcome(NamedTuple):
    """What the agent has made of a policy, for its condition and its Event."""

    reason: str
    message: str
    warning: bool

    @property
    def condition_reason(self) -> str:
        """The reason in the condition. It is `EgressOnly` if only the ingress rules are not enforced."""
        return "EgressOnly" if self.reason == "PartlyEnforced" and not self.warning else self.reason


class _Status(NamedTuple):
    """What the API server has of a policy."""

    uid: str
    generation: int
    own: Json  # our condition
    others: list[Json]


def outcome_of(policy: Policy) -> Outcome:
    """Return the outcome of the latest version of a policy."""
    version = f"Generation {policy.latest.generation}"
    if policy.errors:
        message = f"{version} has errors, so {policy.consequence}. {_joined(policy.errors)}"
        return Outcome("InvalidPolicy", message[:MAX_MESSAGE], warning=True)
    if policy.notes:
        message = f"{version}. {_joined(policy.notes)}"
        return Outcome("PartlyEnforced", message[:MAX_MESSAGE], not all(map(is_about_ingress, policy.notes)))
    return Outcome("Accepted", f"{version} has no errors.", warning=False)


def _joined(problems: Iterable[Problem]) -> str:
    return "; ".join(": ".join(filter(None, (problem.path, problem.message))) for problem in problems)


def ranked(cluster: Cluster, policies: Policies) -> Iterator[tuple[Policy, int]]:
    """Yield each policy with this node's rank among its reporters, or nothing if the node is not ready.

    All agents work out the same order. It starts at a node that depends on the policy, to spread the work.
    """
    nodes = sorted(node.name for node in cluster.nodes.objects.values() if node.ready)
    if cluster.node in nodes:
        place = nodes.index(cluster.node)
        for policy in policies:
            yield policy, (place - crc32(policy.latest.reference.uid.encode())) % len(nodes)


class Conditions:
    """Writes the conditions."""

    def __init__(self, cluster: Cluster, policies: Policies) -> None:
        self._cluster = cluster
        self._policies = policies
        self._stored = {watch.resource: watch.view(_status) for watch in cluster.policies}
        # Agents of two versions may disagree, so none writes the same outcome twice in a row.
        self._written: dict[str, Outcome] = {}
        self._missing_since: dict[tuple[str, int], float] = {}  # by UID and generation
        self._pauses: dict[Resource, tuple[float, float]] = {}  # after an error: their start and length
        self._settled: list[object] | None = None  # all that was known when nothing was left to write

    async def run(self, client: Client) -> None:
        """Write until cancelled."""
        while True:
            await beat(PERIOD)
            if self._cluster.synced:
                await self.write(client, time.monotonic())

    async def write(self, client: Client, now: float) -> None:
        """Write some of the conditions that are missing or outdated."""
        # Looking at thousands of policies takes milliseconds, and comparing them by identity does not.
        known: list[object] = [*self._policies, *self._cluster.nodes.objects.values()]
        for statuses in self._stored.values():
            known.extend(statuses.values())
        if known == self._settled:
            return
        due = list(self._due(now))
        is_pending = due or self._missing_since or any(self._is_paused(kind, now) for kind in self._pauses)
        self._settled = None if is_pending else known
        random.shuffle(due)  # a policy whose status is always refused must not hold up the others
        for resource, policy, status in due[:WRITES_AT_ONCE]:
            if self._is_paused(resource, now):
                continue
            reference, outcome = policy.latest.reference, outcome_of(policy)
            path = resource.path(reference.namespace, reference.name)
            patch = {
                "metadata": {"uid": reference.uid},  # a successor with the same name refuses the patch
                "status": {"conditions": [*status.others, _condition(policy, outcome, status.own)]},
            }
            try:
                await client.request("PATCH", f"{path}/status", patch)
            except ApiError as error:
                # The policy has just been deleted, or its CRD has no status.
                if error.status != HTTPStatus.NOT_FOUND:
                    log.warning("cannot write the status of a policy", name=reference.name, error=str(error))
                _, pause = self._pauses.get(resource, (now, PERIOD))
                self._pauses[resource] = now, min(2 * pause, LONGEST_PAUSE)
            else:
                self._pauses.pop(resource, None)
                self._written[reference.uid] = outcome
            await asyncio.sleep(WRITE_PAUSE)

    def _is_paused(self, resource: Resource, now: float) -> bool:
        start, length = self._pauses.get(resource, (now, 0))
        return now < start + length

    def _due(self, now: float) -> Iterator[tuple[Resource, Policy, _Status]]:
        """Yield the policies whose condition is missing or outdated, and is this node's to write by now."""
        stored = {
            status.uid: (resource, status)
            for resource, statuses in self._stored.items()
            for status in statuses.values()
        }
        self._written = {uid: outcome for uid, outcome in self._written.items() if uid in stored}
        formerly_missing, self._missing_since = self._missing_since, {}
        for policy, rank in ranked(self._cluster, self._policies):
            uid, generation = policy.latest.reference.uid, policy.latest.generation
            if uid not in stored or stored[uid][1].generation != generation:
                continue  # the agent has yet to read the last change
            resource, status = stored[uid]
            # Cilium's own CRD drops observedGeneration.
            is_missing = not status.own or status.own.get("observedGeneration", generation) != generation
            waited = 0.0
            if is_missing:
                self._missing_since[uid, generation] = formerly_missing.get((uid, generation), now)
                waited = now - self._missing_since[uid, generation]
            # The first REPORTERS nodes write at once, and their number doubles every STEP_IN seconds.
            is_our_turn = (rank // REPORTERS).bit_length() * STEP_IN <= waited
            if is_our_turn and not self._is_paused(resource, now):
                outcome = outcome_of(policy)
                if status.own.get("message") != outcome.message and self._written.get(uid) != outcome:
                    yield resource, policy, status


def _status(item: Json) -> _Status:
    status = item.get("status")
    listed = status.get("conditions") if isinstance(status, dict) else None
    conditions = [entry for entry in listed if isinstance(entry, dict)] if isinstance(listed, list) else []
    return _Status(
        item["metadata"]["uid"],
        item["metadata"].get("generation", 0),
        next((condition for condition in conditions if condition.get("type") == TYPE), {}),
        [condition for condition in conditions if condition.get("type") != TYPE],
    )


def _condition(policy: Policy, outcome: Outcome, former: Json) -> Json:
    status = "False" if policy.errors else "True"
    unchanged_since = former.get("lastTransitionTime") if former.get("status") == status else None
    return {
        "type": TYPE,
        "status": status,
        "reason": outcome.condition_reason,
        "message": outcome.message,
        "observedGeneration": policy.latest.generation,
        "lastTransitionTime": unchanged_since or datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
    }
