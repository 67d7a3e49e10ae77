"""What `kubectl describe` shows: errors and notes below a policy, and refused names below a pod."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.kubernetes.agent import objects
from dnsproxy.kubernetes.agent.conditions import REPORTERS, outcome_of, ranked
from dnsproxy.kubernetes.agent.policies import SOURCE
from dnsproxy.kubernetes.api.events import Recorder, Reference
from dnsproxy.observe import search_list
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.util import resolver_file
from dnsproxy.util.beat import beat
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping

    from dnsproxy.kubernetes.agent.cluster import Cluster
    from dnsproxy.kubernetes.agent.objects import Pod
    from dnsproxy.kubernetes.agent.policies import Policies, Policy
    from dnsproxy.kubernetes.api.client import Json

PERIOD: Final = 2.0  # seconds between two looks
HOST_NETWORK_PERIOD: Final = 5.0
REPEAT: Final = 3_000.0  # seconds; the API server keeps an Event for an hour
POLICIES_AT_ONCE: Final = 5  # so that half of the recorder's rate is left for pods
POD_PAUSE: Final = 60.0  # seconds between two Events of a pod
SHOWN: Final = 5  # names in one Event


class Reporter:
    """Records the Events. `pods` returns the pods of this node by the keys of their endpoints."""

    def __init__(
        self, cluster: Cluster, policies: Policies, pods: Callable[[], dict[str, Pod]], recorder: Recorder
    ) -> None:
        self.seen = Seen()
        self.closed: Callable[[], Mapping[str, str]] = dict  # why rules cannot be loaded, by endpoint
        self._cluster = cluster
        self._policies = policies
        self._pods = pods
        self._recorder = recorder
        self._policies_told: dict[str, tuple[Policy, float]] = {}  # by UID, with the time
        self._closed_told: dict[tuple[str, str], float] = {}  # by UID and reason
        self._pods_told: dict[str, float] = {}

    async def run(self) -> None:
        """Report until cancelled."""
        while True:
            await beat(PERIOD)
            if self._cluster.synced:
                self.report_policies(time.monotonic())
                self.report_closed(time.monotonic())
                self.report_pods(time.monotonic())

    def report_policies(self, now: float) -> None:
        """Report on some policies that have changed, or whose Event ends soon. Errors come first."""
        former, self._policies_told, due = self._policies_told, {}, []
        for policy, rank in ranked(self._cluster, self._policies):
            uid = policy.latest.reference.uid
            told, told_at = former.get(uid, (None, -inf))
            if told is not None:
                self._policies_told[uid] = told, told_at
            if not (policy.errors or policy.notes):
                # A flawless policy gets an Event only to say that its earlier problems are gone.
                is_news = told is not None and bool(told.errors or told.notes)
            else:
                is_news = told is not policy or now - told_at > REPEAT
            if is_news and rank < REPORTERS:
                due.append(policy)
        for policy in sorted(due, key=lambda policy: not policy.errors)[:POLICIES_AT_ONCE]:
            self._policies_told[policy.latest.reference.uid] = policy, now
            reason, message, warning = outcome_of(policy)
            self._recorder.record(policy.latest.reference, reason, message, warning=warning)

    def report_closed(self, now: float) -> None:
        """Report some of the pods that are closed because their rules cannot be loaded."""
        pods = self._pods()
        closed = {(pods[key].uid, reason): pods[key] for key, reason in self.closed().items() if key in pods}
        self._closed_told = {
            case: told_at
            for case, told_at in self._closed_told.items()
            if case in closed and now - told_at < REPEAT
        }
        for uid, reason in sorted(closed.keys() - self._closed_told.keys())[:POLICIES_AT_ONCE]:
            self._closed_told[uid, reason] = now
            pod = closed[uid, reason]
            about = Reference("v1", "Pod", pod.namespace, pod.name, uid)
            self._recorder.record(
                about, "RulesNotLoaded", f"No policy opens a connection for this pod, because {reason}"
            )

    def report_pods(self, now: float) -> None:
        """Report the names that pods were refused since their last Event."""
        pods = self._pods()
        self._pods_told = {
            key: at for key, at in self._pods_told.items() if now - at < REPEAT and key in pods
        }
        for key, pod in pods.items():
            told_at = self._pods_told.get(key, now - POD_PAUSE - PERIOD)  # A first Event is due at once.
            refused = self.seen.names(key, since=told_at) if now - told_at >= POD_PAUSE else []
            if not refused:
                continue
            self._pods_told[key] = now
            shown = ", ".join(
                sorted(names.to_text(entry.name).removesuffix(".") for entry in refused[:SHOWN])
            )
            more = " and other names" if len(refused) > SHOWN else ""
            about = Reference("v1", "Pod", pod.namespace, pod.name, pod.uid)
            if refused[0].audited:
                self._recorder.record(
                    about, "NameAudited", f"Without audit mode, {shown}{more} would be denied", warning=False
                )
            else:
                self._recorder.record(
                    about, "NameDenied", f"Denied {shown}{more}: {refused[0].verdict.reason}"
                )


class _HostPod(NamedTuple):
    """A pod in the node's own network. The pods of one workload have the same `title` on all nodes."""

    namespace: str
    title: str
    labels: Mapping[str, str]


def _host_pod(item: Json) -> _HostPod | None:
    metadata, spec = item["metadata"], item["spec"]
    if not spec.get("hostNetwork") or item.get("status", {}).get("phase") in ("Succeeded", "Failed"):
        return None
    name = f"{metadata['generateName']}*" if "generateName" in metadata else metadata["name"]
    labels = objects.labels(item) | {objects.SERVICE_ACCOUNT_LABEL: spec.get("serviceAccountName", "")}
    return _HostPod(metadata["namespace"], f"{metadata['namespace']}/{name}", labels)


class HostNetworkReporter:
    """Records an Event below each policy that selects pods in this node's own network."""

    def __init__(self, cluster: Cluster, policies: Policies, recorder: Recorder) -> None:
        self._cluster = cluster
        self._policies = policies
        self._recorder = recorder
        self._pods = cluster.local_pods.view(_host_pod)
        self._told: dict[tuple[Reference, str], float] = {}  # by policy and message, with the time

    async def run(self) -> None:
        """Report until cancelled."""
        while True:
            await asyncio.sleep(HOST_NETWORK_PERIOD)
            if self._cluster.synced:
                self.report(time.monotonic())

    def report(self, now: float) -> None:
        """Report on some policies whose pods have changed, or whose Event ends soon."""
        titles: dict[Reference, set[str]] = {}
        for pod in self._pods.values():
            labels = self._cluster.labels(pod.namespace, pod.labels)
            endpoint = Endpoint(pod.namespace, pod.title, labels, (), source=SOURCE)
            for policy in self._policies.selecting([endpoint]):
                titles.setdefault(policy.latest.reference, set()).add(pod.title)
        cases = set()
        for about, selected in titles.items():
            shown = ", ".join(sorted(selected)[:SHOWN]) + (" and others" if len(selected) > SHOWN else "")
            cases.add((about, f"These pods use hostNetwork, so they are not restricted: {shown}"))
        self._told = {case: at for case, at in self._told.items() if case in cases and now - at < REPEAT}
        for about, message in sorted(cases - self._told.keys())[:POLICIES_AT_ONCE]:
            self._told[about, message] = now
            self._recorder.record(about, "HostNetwork", message)


class SearchList:
    """Knows the names that a pod's resolver tries first, such as `example.com.svc.cluster.local`."""

    def __init__(self, cluster: Cluster, resolv_conf: str) -> None:
        self._cluster = cluster
        self._domain = f".{cluster.settings.domain}."
        self._wire_domain = names.from_text(cluster.settings.domain)
        self._of_node = search_list.domains(resolver_file.parse(resolv_conf).search)

    def made(self, name: bytes, asked: Container[bytes]) -> bool:
        """Tell whether the search list has made a wire name. `asked` are the pod's other refused names."""
        text = names.to_text(name)
        if text.endswith(self._domain):
            # In the cluster's domain, a program can only have meant an existing Service, or a pod.
            match text.removesuffix(self._domain).split("."):
                case [*_, service, namespace, "svc"]:
                    return f"{namespace}/{service}" not in self._cluster.services.objects
                case labels:
                    return labels[-1] != "pod"
        # The node's domains come after the cluster's, so the same short name was tried there before.
        tried = _AskedInCluster(asked, self._wire_domain)
        return bool(search_list.wanted_name(name, tried, self._of_node))


@dataclass(frozen=True)
class _AskedInCluster:
    """Has the names that a pod has tried with the cluster's domain. The name itself may be an allowed one."""

    asked: Container[bytes]
    domain: bytes

    def __contains__(self, name: object) -> bool:
        return isinstance(name, bytes) and search_list.joined(name, self.domain) in self.asked
