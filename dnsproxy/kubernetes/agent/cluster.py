"""What this node knows of the cluster: one watch for each resource."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, TypeVar

from dnsproxy.kubernetes.agent import objects
from dnsproxy.kubernetes.agent.objects import CLUSTER_LABEL, NAMESPACE_LABELS, Service
from dnsproxy.kubernetes.api.client import Client, Json, Resource
from dnsproxy.kubernetes.api.watch import Watch
from dnsproxy.sources.documents.documents import CLUSTER_VERSION

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping

    from dnsproxy.config import KubernetesSection

T = TypeVar("T")

PODS: Final = Resource("v1", "pods")
SLICES: Final = Resource("discovery.k8s.io/v1", "endpointslices")
SERVICE_CIDRS: Final = Resource("networking.k8s.io/v1", "servicecidrs", optional=True)
CIDR_GROUPS: Final = Resource("cilium.io/v2", "ciliumcidrgroups", optional=True)
POLICIES: Final = (
    Resource("cilium.io/v2", "ciliumnetworkpolicies", optional=True),
    Resource("cilium.io/v2", "ciliumclusterwidenetworkpolicies", optional=True),
    Resource(CLUSTER_VERSION, "egresspolicies", optional=True),
)
LINGER: Final = 600.0  # seconds that a watch stays after its last use: the pod of a CronJob comes back


class Cluster:
    """The watches. `changed` is told the watch, and the old and the new form of each object that changes.

    `pods` and `backends` grow with the cluster and change all the time, so they run only on demand.
    """

    def __init__(
        self, settings: KubernetesSection, node: str, changed: Callable[[Watch[Any], Any, Any], None]
    ) -> None:
        self.settings = settings
        self.node = node
        self._changed = changed
        self._watches: list[Watch[Any]] = []
        self.local_pods = self._watch(PODS, objects.pod, fields=f"spec.nodeName={node}")
        self.own_dns_servers = self.local_pods.view(objects.dns_server)
        self.pods = self._watch(PODS, objects.peer)
        self.namespaces = self._watch(Resource("v1", "namespaces"), objects.labels)
        self.nodes = self._watch(Resource("v1", "nodes"), objects.node)
        self.services = self._watch(Resource("v1", "services"), objects.service)
        self.service_networks = self._watch(SERVICE_CIDRS, objects.cidr_group)
        self.backends = self._watch(SLICES, objects.backends)
        self.api_servers = self._watch(SLICES, objects.backends, "default", "metadata.name=kubernetes")
        self.cidr_groups = self._watch(CIDR_GROUPS, objects.cidr_group)
        self.policies = [self._watch(resource, objects.policy) for resource in POLICIES]
        # These decide which policies a pod has, because a policy can select by the labels of namespaces.
        self.selection_watches: list[Watch[Any]] = [*self.policies, self.namespaces]
        for watch in self.selection_watches:
            watch.lists_after_failure = True
        self.cidr_groups.in_thread = True  # one object can have 100,000 networks
        self._permanent = [watch for watch in self._watches if watch not in (self.pods, self.backends)]
        # The watches that run on demand, each with its task and the time of its last use.
        self._demanded: dict[Watch[Any], tuple[asyncio.Task[None], float]] = {}

    def _watch(
        self, resource: Resource, reduce: Callable[[Json], T | None], namespace: str = "", fields: str = ""
    ) -> Watch[T]:
        watch: Watch[T] = Watch(
            resource, reduce, lambda old, new: self._changed(watch, old, new), namespace, fields
        )
        self._watches.append(watch)
        return watch

    def start(self, client: Client, tasks: asyncio.TaskGroup) -> None:
        """Start the watches that are always needed."""
        self._client, self._tasks = client, tasks
        # After a failure of the source, these still count as synced, so they must not fall behind.
        for watch, (_, used_at) in self._demanded.items():
            self._demanded[watch] = tasks.create_task(watch.run(client)), used_at
        for watch in self._permanent:
            tasks.create_task(watch.run(client))

    def demand(self, needed: Collection[Watch[Any]]) -> bool:
        """Run the watches that are needed now, and end idle ones. Tell whether all lists have arrived."""
        now = asyncio.get_running_loop().time()
        for watch in (self.pods, self.backends):
            task, used_at = self._demanded.get(watch, (None, now))
            if watch in needed:
                self._demanded[watch] = task or self._tasks.create_task(watch.run(self._client)), now
            elif task is not None and now - used_at > LINGER:
                task.cancel()
                del self._demanded[watch]
                watch.clear()
        return all(watch.synced for watch in needed)

    @property
    def synced(self) -> bool:
        """Whether all lists that are always needed have arrived."""
        return all(watch.synced for watch in self._permanent)

    def missing_lists(self) -> list[str]:
        """Return the resources whose lists have been asked for, and have not arrived."""
        watches = *self._permanent, *self._demanded
        return sorted({watch.resource.plural for watch in watches if not watch.synced})

    def errors(self) -> list[str]:
        """Return why watches fail, each reason once."""
        errors = [watch.error for watch in self._watches if watch.error]
        for watch in self._watches:
            errors += [f"cannot read {watch.resource.plural} {key}" for key in sorted(watch.unreadable)[:5]]
        return list(dict.fromkeys(errors))

    def labels(self, namespace: str, own: Mapping[str, str]) -> dict[str, str]:
        """Return the labels of a pod with those that Cilium adds for its namespace and its cluster."""
        inherited = self.namespaces.objects.get(namespace, {})
        added = {NAMESPACE_LABELS + key: value for key, value in inherited.items()}
        return {**own, **added, CLUSTER_LABEL: self.settings.cluster_name}

    def dns_services(self) -> Iterator[Service]:
        """Yield the Services of the cluster's DNS. Only the operator can write to their namespaces."""
        configured = frozenset(objects.packed(self.settings.dns))
        for key, service in self.services.objects.items():
            labelled = service.namespace == "kube-system" and service.labels.get("k8s-app") == "kube-dns"
            is_usual = labelled or key in ("kube-system/kube-dns", "openshift-dns/dns-default")
            if is_usual or not configured.isdisjoint(service.addresses):
                yield service
