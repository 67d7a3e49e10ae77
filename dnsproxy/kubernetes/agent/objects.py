"""The objects of a cluster, each reduced to the fields that a verdict needs."""

from __future__ import annotations

import json
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.kubernetes.api.events import Reference
from dnsproxy.rules.ports import PROTOCOLS
from dnsproxy.sources.documents import spelling
from dnsproxy.util.sharing import share
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from dnsproxy.kubernetes.api.client import Json
    from dnsproxy.wire.addresses import Network

SERVICE_ACCOUNT_LABEL: Final = "io.cilium.k8s.policy.serviceaccount"
CLUSTER_LABEL: Final = "io.cilium.k8s.policy.cluster"
NAMESPACE_LABELS: Final = "io.cilium.k8s.namespace.labels."


class NamedPort(NamedTuple):
    """A port of a container, a Service or its backends. The only port of a Service may have no name."""

    name: str
    protocol: int
    number: int


class Pod(NamedTuple):
    """A pod with a network of its own. `sandbox_uid` is its UID on the node, another for a static pod."""

    namespace: str
    name: str
    uid: str
    sandbox_uid: str
    labels: Mapping[str, str]
    addresses: tuple[bytes, ...] = ()
    ports: tuple[NamedPort, ...] = ()
    created: str = ""
    restarts: int = 0
    finished: bool = False


class Node(NamedTuple):
    """A machine of the cluster."""

    name: str
    labels: Mapping[str, str]
    addresses: tuple[bytes, ...]
    pod_networks: tuple[Network, ...]
    ready: bool


class Service(NamedTuple):
    """A Service; `addresses` are its cluster IPs.

    `node_ports` have the names of its `ports`. `external_addresses` are its external IPs and load balancers.
    """

    namespace: str
    name: str
    labels: Mapping[str, str]
    selector: Mapping[str, str]
    addresses: tuple[bytes, ...]
    targets: Mapping[tuple[int, int], int | str]  # the pods' port for each protocol and port
    ports: tuple[NamedPort, ...] = ()
    external_name: str = ""
    node_ports: tuple[NamedPort, ...] = ()
    external_addresses: tuple[bytes, ...] = ()

    @property
    def key(self) -> str:
        """`namespace/name`."""
        return f"{self.namespace}/{self.name}"


class Backends(NamedTuple):
    """An EndpointSlice; `service` is `namespace/name`."""

    service: str
    addresses: tuple[bytes, ...]
    ports: tuple[NamedPort, ...]
    hostnames: Mapping[bytes, str] = {}


class CidrGroup(NamedTuple):
    """A CiliumCIDRGroup or a ServiceCIDR."""

    labels: Mapping[str, str]
    networks: tuple[Network, ...]


class PolicyText(NamedTuple):
    """A policy as JSON, which takes a tenth of the memory of its values."""

    reference: Reference
    generation: int
    text: str


def labels(item: Json) -> dict[str, str]:
    """Return the labels of an object. Thousands of pods share the same texts."""
    return {share(key): share(value) for key, value in (item["metadata"].get("labels") or {}).items()}


def pod(item: Json) -> Pod | None:
    """Reduce a pod; None for one in the node's own network."""
    metadata, spec, status = item["metadata"], item["spec"], item.get("status", {})
    if spec.get("hostNetwork"):
        return None
    # The author of a pod must not claim another namespace's labels, or another service account.
    own = {key: value for key, value in labels(item).items() if not key.startswith("io.cilium.k8s.")}
    containers = [*spec["containers"], *spec.get("initContainers", ())]
    named_ports = (
        port for container in containers for port in container.get("ports", ()) if port.get("name")
    )
    states = [*status.get("containerStatuses", ()), *status.get("initContainerStatuses", ())]
    return Pod(
        share(metadata["namespace"]),
        metadata["name"],
        metadata["uid"],
        metadata.get("annotations", {}).get("kubernetes.io/config.mirror", metadata["uid"]),
        own | {SERVICE_ACCOUNT_LABEL: share(spec.get("serviceAccountName", ""))},
        packed(entry["ip"] for entry in status.get("podIPs", ())),
        _ports(named_ports, "containerPort"),
        metadata["creationTimestamp"],
        sum(state["restartCount"] for state in states),
        status.get("phase") in ("Succeeded", "Failed"),
    )


def peer(item: Json) -> Pod | None:
    """Reduce a pod as a destination. A finished one keeps its address in the API while another pod has it."""
    reduced = pod(item)
    if reduced is None or reduced.finished or not reduced.addresses:
        return None
    return reduced._replace(created="", restarts=0)  # so that a restart is no change of the peer


def dns_server(item: Json) -> bytes | None:
    """Reduce a pod to its first DNS server: b"" for the node's resolver, and None for the cluster's DNS."""
    spec = item["spec"]
    if spec.get("dnsPolicy") == "None":
        server = packed(spec["dnsConfig"]["nameservers"])[0]
        # We cannot know where a resolver inside the pod forwards to.
        return None if ip_address(server).is_loopback else server
    return b"" if spec.get("dnsPolicy") == "Default" else None


def node(item: Json) -> Node:
    """Reduce a node."""
    status = item.get("status", {})
    conditions = {condition["type"]: condition["status"] for condition in status.get("conditions", ())}
    return Node(
        item["metadata"]["name"],
        labels(item),
        packed(entry["address"] for entry in status.get("addresses", ()) if entry["type"].endswith("IP")),
        _networks(item["spec"].get("podCIDRs", ())),
        conditions.get("Ready") == "True",
    )


def service(item: Json) -> Service:
    """Reduce a Service."""
    metadata, spec = item["metadata"], item["spec"]
    cluster_ips = packed(spec.get("clusterIPs", ()))
    targets = {
        (PROTOCOLS[port["protocol"]], port["port"]): port["targetPort"] for port in spec.get("ports", ())
    }
    balancers = item.get("status", {}).get("loadBalancer", {}).get("ingress") or ()
    external = [*spec.get("externalIPs", ()), *(balancer.get("ip", "") for balancer in balancers)]
    return Service(
        metadata["namespace"],
        metadata["name"],
        labels(item),
        spec.get("selector", {}),
        cluster_ips,
        targets,
        _ports(spec.get("ports", ()), "port"),
        spec.get("externalName", "") if spec.get("type") == "ExternalName" else "",
        _ports(spec.get("ports", ()), "nodePort"),
        packed(external),
    )


def backends(item: Json) -> Backends:
    """Reduce an EndpointSlice. Backends that are not ready count: they may still have connections."""
    endpoints = item.get("endpoints") or ()
    return Backends(
        f"{item['metadata']['namespace']}/{labels(item).get('kubernetes.io/service-name')}",
        packed(address for endpoint in endpoints for address in endpoint["addresses"]),
        _ports(item.get("ports") or (), "port"),
        {
            address: endpoint["hostname"]
            for endpoint in endpoints
            if endpoint.get("hostname")
            for address in packed(endpoint["addresses"])
        },
    )


def cidr_group(item: Json) -> CidrGroup:
    """Reduce a CiliumCIDRGroup or a ServiceCIDR."""
    spec = item.get("spec", {})
    return CidrGroup(labels(item), _networks(spec.get("externalCIDRs") or spec.get("cidrs") or ()))


def policy(item: Json) -> PolicyText:
    """Reduce a policy of any kind, without looking into its rules."""
    metadata = item["metadata"]
    head = {key: metadata[key] for key in ("name", "namespace") if key in metadata}
    ours = {
        key: value for key, value in metadata.get("annotations", {}).items() if key.startswith("dnsproxy/")
    }
    document: Json = {key: item[key] for key in ("apiVersion", "kind", "spec", "specs") if key in item}
    # Our annotations get a note if they are misspelt, or written as labels. That needs only their keys.
    misspelt = dict.fromkeys(filter(spelling.is_meant_for_us, metadata.get("annotations", {})), "")
    document["metadata"] = head | {"annotations": misspelt | ours}
    if misplaced := dict.fromkeys(filter(spelling.is_meant_for_us, metadata.get("labels") or ()), ""):
        document["metadata"]["labels"] = misplaced
    reference = Reference(
        item["apiVersion"], item["kind"], head.get("namespace", ""), head["name"], metadata["uid"]
    )
    return PolicyText(
        reference,
        metadata.get("generation", 0),
        json.dumps(_without_deep_values(document), separators=(",", ":")),
    )


def _without_deep_values(value: object, levels: int = 32) -> object:
    """Return a value without what is deeper than any policy, and might be too deep to read again."""
    if isinstance(value, dict):
        return (
            {key: _without_deep_values(inner, levels - 1) for key, inner in value.items()} if levels else None
        )
    if isinstance(value, list):
        return [_without_deep_values(inner, levels - 1) for inner in value] if levels else None
    return value


def packed(texts: Iterable[str]) -> tuple[bytes, ...]:
    """Return the addresses among some texts. A headless Service has the word None."""
    found = []
    for text in texts:
        with suppress(ValueError):
            found.append(addresses.unmapped(addresses.from_text(text)))
    return tuple(found)


def _networks(texts: Iterable[str]) -> tuple[Network, ...]:
    found = []
    for text in texts:
        with suppress(ValueError):
            found.append(addresses.network(text, strict=False))
    return tuple(found)


def _ports(ports: Iterable[Json], key: str) -> tuple[NamedPort, ...]:
    return tuple(
        NamedPort(share(port.get("name", "")), PROTOCOLS[port.get("protocol", "TCP")], port[key])
        for port in ports
        if 0 < port.get(key, 0) < 1 << 16
    )
