"""The members of the groups that the policies of this node's pods name, kept current as the cluster changes.

Pods change often and are many, so a pod's event changes only its own members. Other groups are worked out
anew when one of the watches that they read has changed.

A *selection* (selectors.py) describes some peers, and its *group* has their addresses. A *stray* is an
address of a pod or Service outside the known networks of the cluster, which must not count as part of
`world`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from ipaddress import collapse_addresses, ip_address, ip_network
from threading import Lock
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from dnsproxy.kubernetes.agent.group_names import group_name
from dnsproxy.kubernetes.agent.objects import NAMESPACE_LABELS, NamedPort, Pod, Service
from dnsproxy.kubernetes.agent.selectors import (
    API_SERVICE_TERMS,
    NAME,
    NAMESPACE,
    CidrGroups,
    ExposedPorts,
    NamedServices,
    Nodes,
    Part,
    Pods,
    Selection,
    Services,
    Terms,
    matches,
    members_of,
)
from dnsproxy.kubernetes.agent.services import ServiceIndex, address_label
from dnsproxy.rules.compiled import Destination
from dnsproxy.rules.groups import Group, Kind, Members
from dnsproxy.rules.private_addresses import METADATA
from dnsproxy.rules.statements import NAMESPACE_LABEL, Labels
from dnsproxy.util import spans
from dnsproxy.util.spans import address_spans
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT, Network, inside

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from dnsproxy.config import KubernetesSection
    from dnsproxy.kubernetes.agent.cluster import Cluster
    from dnsproxy.kubernetes.api.watch import Watch

_LOCAL: Final = "0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "::/127", "fe80::/10"
_NAT64: Final = "64:ff9b::169.254.0.0/112", *(f"64:ff9b::{text}" for text in METADATA if "." in text)
NEVER: Final = Group(
    "never",
    "loopback, link-local and cloud metadata addresses",
    Kind.NETWORKS,
    frozenset((ip_network(text), ()) for text in (*_LOCAL, *METADATA, *_NAT64)),
)


class Groups:
    """One group for each selection, for as long as a policy names it.

    With `opens_node_backends`, an allowed Service may lead to a node, as it does for `hostNetwork` pods.
    """

    def __init__(self, *, opens_node_backends: bool = False) -> None:
        self.opens_node_backends = opens_node_backends
        self._groups: WeakValueDictionary[Selection, Group] = WeakValueDictionary()
        self.selections: WeakKeyDictionary[Group, Selection] = WeakKeyDictionary()
        self._lock = Lock()  # large policies are read in a thread

    @classmethod
    def configured(cls, settings: KubernetesSection) -> Groups:
        """Return the groups of an agent with these settings."""
        return cls(opens_node_backends=settings.node_backends == "allow")

    def of(self, selection: Selection) -> Group:
        """Return the group of a selection."""
        with self._lock:
            return self._find_or_make(selection)

    def _find_or_make(self, selection: Selection) -> Group:
        """Return the group of a selection. The class Group explains the flags that a new one gets."""
        if (group := self._groups.get(selection)) is None:
            group = self._groups[selection] = Group(group_name(selection), str(selection))
            self.selections[group] = selection
            group.external = isinstance(selection, CidrGroups) or selection is Part.LOAD_BALANCERS
            group.guarded = isinstance(selection, Services | NamedServices) and not _is_api_server(selection)
            if isinstance(selection, CidrGroups) or selection is Part.NETWORKS:
                group.kind = Kind.NETWORKS
            elif isinstance(selection, NamedServices):
                group.kind = Kind.SOCKETS if selection.backends else Kind.ADDRESSES
                group.virtual = group.by_own_port = not selection.backends
            elif isinstance(selection, ExposedPorts):
                # A tenant can claim any external IP, also the address of another Service's backend.
                group.kind, group.before_dnat = Kind.SOCKETS, True
            elif isinstance(selection, Pods | Services) and selection.port:
                group.kind = Kind.SOCKETS
            else:
                group.virtual = isinstance(selection, Services) or selection is Part.API_SERVER
        return group


class Resolver:
    """Fills the groups that are in use."""

    def __init__(self, cluster: Cluster, groups: Groups) -> None:
        self._cluster = cluster
        self._groups = groups
        self._used: dict[Group, Selection] = {}
        self._filled: set[Group] = set()  # the groups in the last result of `resolve`
        self._stale: set[Group] = set()  # the groups whose members have to be worked out again
        self._pods: defaultdict[str, dict[str, Pod]] = defaultdict(dict)  # by namespace and name
        # The members of each selection of pods. They are counted, since two pods may claim one address.
        self._counts: dict[Pods, Counter[bytes]] = {}
        # The same selections by a label that each demands. With None, `_candidates` builds this anew.
        self._by_label: dict[tuple[str, str] | None, list[Pods]] | None = None
        self._host_addresses: frozenset[bytes] = frozenset()
        self._has_stray_pods = False  # the network plugin does not keep to the nodes' podCIDRs
        self._networks: dict[int, spans.Spans] = {}  # of pods and Services, by the length of an address
        self._strays: Counter[bytes] = Counter()  # the addresses of watched pods outside of them
        self._local_strays: frozenset[bytes] = frozenset()  # these are known before the API has them
        self._services = ServiceIndex(cluster)
        self._followed: dict[Selection, set[str]] = {}  # the keys of the Services whose slices each one reads
        self._networks_are_current = False

    def use(
        self, groups: Collection[Group], host_addresses: frozenset[bytes], local_pods: Iterable[bytes]
    ) -> None:
        """Name the groups to fill from now on, and the addresses of this node and of its pods."""
        self._stale.update(group for group in groups if group not in self._used)
        self._used = {group: self._groups.selections[group] for group in groups}
        node = self._cluster.nodes.objects.get(self._cluster.node)
        networks = (*self._cluster.settings.networks, *(node.pod_networks if node else ()))
        local_strays = frozenset(address for address in local_pods if not inside(address, networks))
        if local_strays != self._local_strays:
            self._local_strays = local_strays
            self._strays_changed()
        # One stray on this node shows that other nodes can have some too, so this is never switched off.
        strays = self._has_stray_pods or bool(local_strays)
        if (strays, host_addresses) != (self._has_stray_pods, self._host_addresses):
            self._has_stray_pods, self._host_addresses = strays, host_addresses
            self._stale.update(self._used)
        wanted = set(self._used.values())
        self._followed = {
            selection: keys for selection, keys in self._followed.items() if selection in wanted
        }
        self._counts = {
            selection: counts for selection, counts in self._counts.items() if selection in wanted
        }
        self._by_label = None

    def watches(self) -> set[Watch[Any]]:
        """Return the watches that the groups in use read."""
        return {watch for selection in self._used.values() for watch in self._watches_for(selection)}

    def unlisted(self) -> set[Group]:
        """Return the groups in use for which a list has not arrived. They keep the members that they have."""
        return {
            group
            for group, selection in self._used.items()
            if not all(watch.synced for watch in self._watches_for(selection))
        }

    def _watches_for(self, selection: Selection) -> tuple[Watch[Any], ...]:
        """Return the watches from which the members of a selection are worked out."""
        cluster = self._cluster
        match selection:
            case Pods():
                return (cluster.pods,)
            case Services() | NamedServices():
                # The API server's backends have their own watch, so they need none of all EndpointSlices.
                others = () if _is_api_server(selection) else (cluster.backends,)
                return cluster.services, cluster.api_servers, *others
            case ExposedPorts():
                return cluster.nodes, *self._watches_for(selection.services)
            case Part.STRAY_PODS:
                # An operator who lists the networks spares the agents this watch.
                return () if cluster.settings.networks else (cluster.pods,)
            case CidrGroups():
                return (cluster.cidr_groups,)
            case Part.LOAD_BALANCERS:
                return (cluster.services,)
            case Part.API_SERVER:
                return cluster.api_servers, cluster.services
            case Part.STRAYS:
                return (
                    cluster.services,
                    cluster.service_networks,
                    *([cluster.pods] if self._has_stray_pods else ()),
                )
            case _:
                return cluster.nodes, cluster.service_networks

    def changed(self, watch: Watch[Any], old: Any, new: Any) -> bool:  # noqa: ANN401 - the watch's objects
        """Follow a change of an object; tell whether members may have changed."""
        if watch is self._cluster.pods:
            self._count_pod(old, -1)
            self._count_pod(new, 1)
        elif watch is self._cluster.backends:
            self._services.slice_changed(old, new)
            keys = {backends.service for backends in (old, new) if backends}
            for selection, followed in self._followed.items():
                if not followed.isdisjoint(keys):
                    self._stale.add(self._groups.of(selection))
        elif watch is self._cluster.namespaces:
            # The labels of a namespace count for all its pods, so selections that use them start afresh.
            for selection in list(self._counts):
                if any(term.key.startswith(NAMESPACE_LABELS) for term in selection.terms):
                    del self._counts[selection]
                    self._by_label = None
                    self._stale.add(self._groups.of(selection))
        else:
            if watch is self._cluster.services:
                self._services.service_changed(old, new)
            if watch in (self._cluster.nodes, self._cluster.service_networks):
                self._networks_are_current = False
                self._strays_changed()
            self._stale.update(
                group for group, selection in self._used.items() if watch in self._watches_for(selection)
            )
        return bool(self._stale)

    def _count_pod(self, pod: Pod | None, step: int) -> None:
        """Add a pod to the selections that match it (`step` 1), or take it out of them (-1)."""
        if pod is None:
            return
        neighbours = self._pods[pod.namespace]
        if step > 0:
            neighbours[pod.name] = pod
        elif neighbours.pop(pod.name, None) and not neighbours:
            del self._pods[pod.namespace]
        candidates = self._candidates(pod)
        labels = self._labels(pod.namespace, pod.labels) if candidates else {}
        for selection in candidates:
            if matches(selection.terms, labels):
                for member in members_of(pod.addresses, pod.ports, selection.port):
                    _add(self._counts[selection], member, step)
                self._stale.add(self._groups.of(selection))
        for address in filter(self._is_stray, pod.addresses):
            _add(self._strays, address, step)
            self._strays_changed()

    def _candidates(self, pod: Pod) -> list[Pods]:
        """Return the counted selections that may have a pod, by one label that each of them demands."""
        if self._by_label is None:
            self._by_label = {}
            for selection in self._counts:
                self._by_label.setdefault(_demanded_label(selection), []).append(selection)
        labels = None, (NAMESPACE_LABEL, pod.namespace), *pod.labels.items()
        # A pod may have a label of its own with the key of the namespace's.
        return [selection for label in set(labels) for selection in self._by_label.get(label, ())]

    def _is_stray(self, address: bytes) -> bool:
        return not spans.contains(self._networks.get(len(address), ()), int.from_bytes(address))

    def _strays_changed(self) -> None:
        self._stale.update(map(self._groups.of, (Part.STRAYS, Part.STRAY_PODS)))

    def _pods_outside(self) -> list[bytes]:
        """Return the addresses of the known pods that are in no network of the cluster."""
        return [*self._strays, *self._local_strays]

    def _follow_networks(self) -> None:
        """If the networks of the cluster have changed, find out again which pods are strays."""
        if not self._networks_are_current:
            self._networks_are_current = True
            listed = [(network, ()) for network in self._list_networks()]
            networks = {4: address_spans(listed, 4), 16: address_spans(listed, 6)}
            if networks != self._networks:
                self._networks = networks
                addresses = (
                    address for pod in self._cluster.pods.objects.values() for address in pod.addresses
                )
                self._strays = Counter(filter(self._is_stray, addresses))

    def resolve(self, skip: Collection[Group] = ()) -> dict[Group, Members]:
        """Bring the groups in use up to date, apart from those to `skip`, and return their members."""
        self._follow_networks()
        for group in self._stale.intersection(self._used).difference(skip):
            if (members := frozenset(self._members(self._used[group]))) != group.members:
                group.members = members
        self._stale.intersection_update(skip)
        for group in self._filled.difference(self._used):  # only now: they were in force until this result
            group.members = frozenset()
        self._filled = set(self._used)
        return {group: group.members for group in (NEVER, *self._used)}

    def _members(self, selection: Selection) -> Iterable[object]:
        cluster = self._cluster
        match selection:
            case Pods():
                return self._pod_members(selection)
            case Services():
                return self._service_members(selection)
            case NamedServices():
                members, self._followed[selection] = self._services.members(selection)
                return members
            case ExposedPorts():
                return self._exposed_members(selection)
            case Nodes(terms):
                nodes = [
                    node for node in cluster.nodes.objects.values() if matches(terms, _plain(node.labels))
                ]
                # The group of all nodes also has this node's addresses that the API does not list. Link-local
                # ones are left out: NodeLocal DNSCache has one, and policies name it by `toCIDR`.
                own = [
                    address
                    for address in self._host_addresses
                    if not (terms or ip_address(address).is_link_local)
                ]
                return [*own, *(address for node in nodes for address in node.addresses)]
            case CidrGroups(terms, without):
                groups = cluster.cidr_groups.objects.items()
                chosen = (
                    group for name, group in groups if matches(terms, _plain({**group.labels, NAME: name}))
                )
                return [(network, without) for group in chosen for network in group.networks]
            case Part():
                return self._part_members(selection)

    def _part_members(self, part: Part) -> Iterable[object]:
        cluster = self._cluster
        match part:
            case Part.STRAY_PODS:
                return () if self._has_stray_pods else self._pods_outside()  # else STRAYS has them
            case Part.API_SERVER:
                front = cluster.services.objects.get("default/kubernetes")
                behind = (
                    address
                    for servers in cluster.api_servers.objects.values()
                    for address in servers.addresses
                )
                return [*behind, *(front.addresses if front else ())]
            case Part.LOAD_BALANCERS:
                exposed = cluster.services.objects.values()
                return [address for service in exposed for address in service.external_addresses]
            case Part.REMOTE_NODES:
                others = (node for node in cluster.nodes.objects.values() if node.name != cluster.node)
                return [address for node in others for address in node.addresses]
            case Part.NETWORKS:
                return [(network, ()) for network in self._list_networks()]
            case Part.STRAYS:
                # Before Kubernetes 1.33, nothing tells the network of the Services.
                services = () if cluster.service_networks.objects else cluster.services.objects.values()
                pods = self._pods_outside() if self._has_stray_pods else ()
                return [*pods, *(address for service in services for address in service.addresses)]

    def _pod_members(self, selection: Pods) -> Iterable[bytes]:
        if selection not in self._counts:
            self._by_label = None
            self._counts[selection] = Counter(
                member
                for pod in self._matching(selection.terms)
                for member in members_of(pod.addresses, pod.ports, selection.port)
            )
        return self._counts[selection]

    def _matching(self, terms: Terms) -> Iterator[Pod]:
        """Yield the pods of a selector. Most name a namespace, so few pods have to be looked at."""
        of_namespace = tuple(
            term for term in terms if term.key.startswith(NAMESPACE_LABELS) or term.key == NAMESPACE_LABEL
        )
        for namespace, pods in self._pods.items():
            if matches(of_namespace, self._labels(namespace, {})):
                yield from (
                    pod for pod in pods.values() if matches(terms, self._labels(namespace, pod.labels))
                )

    def _service_members(self, selection: Services) -> Iterator[bytes]:
        """Yield the cluster IPs and backends of some Services. With a named port, only backends count."""
        chosen = [
            service for service in self._cluster.services.objects.values() if _selects(selection, service)
        ]
        self._followed[selection] = {service.key for service in chosen}
        for service in chosen:
            if selection.port is None:
                yield from service.addresses
            for backends in self._services.slices(service):
                yield from members_of(backends.addresses, backends.ports, selection.port)

    def _exposed_members(self, selection: ExposedPorts) -> Iterator[bytes]:
        """Yield the sockets on nodes and load balancers that lead to the denied ports of some Services."""
        services, port_name = selection.services, None
        if isinstance(services, NamedServices):
            chosen = list(self._services.named(services))
        else:
            chosen = [each for each in self._cluster.services.objects.values() if _selects(services, each)]
            port_name = services.port
        self._followed[selection] = {service.key for service in chosen}

        def is_denied(port: NamedPort) -> bool:
            if port_name is not None:
                return port.name == port_name.name and port.protocol in port_name.protocols
            return any(span.has(port.protocol, port.number) for span in selection.ports)

        has_node_ports = any(service.node_ports for service in chosen)
        nodes = set(self._node_port_addresses()) if has_node_ports else set()
        for service in chosen:
            yield from self._services.exposed(service, is_denied, nodes)

    def _node_port_addresses(self) -> Iterator[bytes]:
        """Yield the addresses on which kube-proxy may serve node ports."""
        for node in self._cluster.nodes.objects.values():
            yield from node.addresses
            # The API does not list the addresses of a node's tunnel and bridge, which are usually these two.
            for network in node.pod_networks:
                first = network.network_address
                yield from (first.packed, (first + 1).packed)

    def _list_networks(self) -> Iterator[Network]:
        cluster = self._cluster
        networks: list[Any] = [
            *cluster.settings.networks,
            *(network for node in cluster.nodes.objects.values() for network in node.pod_networks),
            *(network for group in cluster.service_networks.objects.values() for network in group.networks),
        ]
        for version in (4, 6):
            yield from collapse_addresses(network for network in networks if network.version == version)

    def backends(self, destination: Destination) -> Iterator[Destination]:
        """Yield what is behind a port of a cluster IP, by the watched EndpointSlices and pods."""
        cluster_ip, port = destination
        service = self._services.owner(cluster_ip)
        if service is None or port is None or port not in service.targets:
            return
        yield from self._services.behind(service, destination)
        if not service.selector:
            return
        # The slices may not be watched, so also try the pods. The target is a port's number or its name.
        target = service.targets[port]
        for pod in self._pods.get(service.namespace, {}).values():
            number = next((named.number for named in pod.ports if named.name == target), target)
            if isinstance(number, int) and service.selector.items() <= pod.labels.items():
                same_family = (address for address in pod.addresses if len(address) == len(cluster_ip))
                yield from (Destination(address, (port[0], number)) for address in same_family)

    def name_of(self, destination: Destination) -> tuple[bytes, Destination] | None:
        """Return the name of the Service or else of the pod at a destination, and what its clients use."""
        address = destination.address
        if found := self._services.front_of(destination, self._is_node):
            return found
        if self._is_node(address) or self._services.owner(address):
            return None
        if self._is_stray(address) and address not in self._strays:  # It is outside the cluster.
            return None
        return names.from_text(f"{address_label(address)}.pod.{self._cluster.settings.domain}"), destination

    def _is_node(self, address: bytes) -> bool:
        nodes = self._cluster.nodes.objects.values()
        return address in self._host_addresses or any(address in node.addresses for node in nodes)

    def undecided(self, groups: Iterable[Group]) -> Iterator[Group]:
        """Yield the groups for which we need the list of pods to know whether they include the DNS pods.

        Usually the selector of the DNS Service tells that. These groups also ask for a label that it lacks.
        """
        servers = [self._labels(dns.namespace, dns.selector) for dns in self._cluster.dns_services()]
        for group in groups:
            if isinstance(selection := self._groups.selections[group], Pods):
                for labels in servers:
                    known = tuple(term for term in selection.terms if term.key in labels)
                    if known != selection.terms and matches(known, labels):
                        yield group

    def find_dns(self, groups: Iterable[Group]) -> None:
        """Mark the groups that have the cluster's DNS server."""
        services = list(self._cluster.dns_services())
        servers = []
        ports: set[tuple[int, int]] = set()
        for service in services:
            pods = self._pods.get(service.namespace, {}).values()
            backends = [pod for pod in pods if service.selector.items() <= pod.labels.items()]
            ports.update(_ports_behind_53(service, backends))
            known = [pod.labels for pod in backends]
            # While the pods of other nodes are not watched, the Service's selector stands for their labels.
            servers += [self._labels(service.namespace, labels) for labels in known or [service.selector]]
        for group in groups:
            match selection := self._groups.selections[group]:
                case Pods(terms, None):
                    has_dns = any(matches(terms, labels) for labels in servers)
                case Services(_, None):
                    has_dns = any(_selects(selection, service) for service in services)
                case _:
                    has_dns = selection is Part.NETWORKS
            group.has_dns, group.dns_ports = has_dns, frozenset(ports if has_dns else ())

    def _labels(self, namespace: str, own: Mapping[str, str]) -> Labels:
        return _plain(self._cluster.labels(namespace, own) | {NAMESPACE_LABEL: namespace})


def _ports_behind_53(service: Service, backends: Collection[Pod]) -> Iterator[tuple[int, int]]:
    """Yield the protocols and ports to which a Service leads queries."""
    for (protocol, port), target in service.targets.items():
        if port != DNS_PORT:
            continue
        if isinstance(target, int):
            yield protocol, target
        else:
            for pod in backends:
                yield from ((protocol, named.number) for named in pod.ports if named.name == target)


def _demanded_label(selection: Pods) -> tuple[str, str] | None:
    """Return a label that all pods of a selection have: one of their own, or else their namespace.

    A pod's own label is preferred. Cilium's labels are left out, since most are not in `Pod.labels`.
    """
    labels = [
        (term.key, term.values[0])
        for term in selection.terms
        if term.operator == "In" and len(term.values) == 1 and not term.key.startswith("io.cilium.k8s.")
    ]
    return min(labels, key=lambda label: label[0] == NAMESPACE_LABEL, default=None)


def _add(counts: Counter[bytes], member: bytes, step: int) -> None:
    counts[member] += step
    if not counts[member]:
        del counts[member]


def _is_api_server(selection: Services | NamedServices) -> bool:
    """Tell whether a selection has no other Service than that of the API server."""
    if isinstance(selection, Services):
        return set(selection.terms).issuperset(API_SERVICE_TERMS)
    return all(pattern.startswith("kubernetes.default.svc.") for pattern in selection.patterns)


def _plain(labels: Mapping[str, str]) -> Labels:
    return {key: (value,) for key, value in labels.items()}


def _selects(selection: Services, service: Service) -> bool:
    return matches(
        selection.terms, _plain({**service.labels, NAME: service.name, NAMESPACE: service.namespace})
    )
