"""Finds the NetworkPolicies that refuse a pod's connection, for `why`. The network plugin enforces them.

They are listed for each question, so an agent that nobody asks costs the API server nothing.
"""

from __future__ import annotations

from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from dnsproxy.kubernetes.agent import objects
from dnsproxy.kubernetes.agent.cluster import PODS
from dnsproxy.kubernetes.agent.selectors import matches
from dnsproxy.kubernetes.api.client import Resource
from dnsproxy.rules.ports import PROTOCOLS
from dnsproxy.rules.statements import Term
from dnsproxy.sources.source import PluginRefusal, Workload
from dnsproxy.wire.addresses import inside, to_text

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dnsproxy.kubernetes.agent.cluster import Cluster
    from dnsproxy.kubernetes.agent.objects import Pod
    from dnsproxy.kubernetes.api.client import Client, Json
    from dnsproxy.rules.compiled import Destination, Port

NETWORK_POLICIES: Final = Resource("networking.k8s.io/v1", "networkpolicies")
_PEERS_KEY: Final = {"egress": "to", "ingress": "from"}


class NetworkPolicies:
    """Judges connections as the API of NetworkPolicy defines it. Its methods raise ApiError."""

    def __init__(self, cluster: Cluster, client: Client) -> None:
        self._cluster = cluster
        self._client = client

    async def refusals(self, pod: Pod, destination: Destination) -> list[PluginRefusal]:
        """Return the refusals of a connection at both of its ends. `destination` may be a cluster IP."""
        server, (address, port) = await self._server_at(destination)
        if port is None or port[0] not in PROTOCOLS.values():  # The API leaves other protocols undefined.
            return []
        source = next((own for own in pod.addresses if len(own) == len(address)), b"")
        ends = [("egress", pod, server, address)]
        if server is not None:
            ends.append(("ingress", server, pod, source))
        refusals = []
        for direction, subject, peer, peer_address in ends:
            policies = await self._isolating(subject, direction)
            rules = (rule for policy in policies for rule in policy["spec"].get(direction) or ())
            is_allowed = any(
                _has_port(rule.get("ports"), port, server)
                and self._has_peer(rule.get(_PEERS_KEY[direction]), subject.namespace, peer, peer_address)
                for rule in rules
            )
            if policies and not is_allowed:
                names = tuple(sorted(policy["metadata"]["name"] for policy in policies))
                other_end = _workload(peer) if peer is not None else None
                # Any of these selectors would do for a further policy, because its pods are isolated already.
                simplest = min((policy["spec"].get("podSelector", {}) for policy in policies), key=len)
                refusals.append(
                    PluginRefusal(direction, names, _workload(subject), other_end, address, port, simplest)
                )
        return refusals

    async def _server_at(self, destination: Destination) -> tuple[Pod | None, Destination]:
        """Return the pod that a connection leads to, if any, and its destination after DNAT."""
        address, port = destination
        services = self._cluster.services.objects.values()
        service = next((service for service in services if address in service.addresses), None)
        if service is None:
            return await self._pod_at(address), destination
        unknown = None, destination._replace(port=None)  # Without a port, the caller reports no refusal.
        if not service.selector or port is None or port not in service.targets:
            return unknown
        selector = ",".join(f"{key}={value}" for key, value in service.selector.items())
        target = service.targets[port]
        for pod in await self._pods(service.namespace, labelSelector=selector, limit="20"):
            # A Service's target is a number, or the name of a port that each pod defines for itself.
            number = next((named.number for named in pod.ports if named.name == target), target)
            for own in pod.addresses:
                if isinstance(number, int) and len(own) == len(address):
                    return pod, destination._replace(address=own, port=(port[0], number))
        return unknown

    async def _pod_at(self, address: bytes) -> Pod | None:
        # The field podIP has only the first address of a pod, so the pods of its node are the better choice.
        fields = f"status.podIP={to_text(address)}"
        for node in self._cluster.nodes.objects.values():
            if inside(address, node.pod_networks):
                fields = f"spec.nodeName={node.name}"
        pods = await self._pods("", fieldSelector=fields, resourceVersion="0")  # from the server's cache
        return next((pod for pod in pods if address in pod.addresses), None)

    async def _pods(self, namespace: str, **query: str) -> list[Pod]:
        listed = await self._client.request("GET", PODS.path(namespace), query=query)
        return list(filter(None, map(objects.peer, listed["items"])))

    async def _isolating(self, pod: Pod, direction: str) -> list[Json]:
        """Return the policies that limit one direction of a pod to what their rules allow."""
        listed = await self._client.request("GET", NETWORK_POLICIES.path(pod.namespace))
        return [
            policy
            for policy in listed["items"]
            if direction.capitalize() in policy["spec"]["policyTypes"]
            and _selects(policy["spec"].get("podSelector", {}), pod.labels)
        ]

    def _has_peer(self, peers: list[Json] | None, namespace: str, pod: Pod | None, address: bytes) -> bool:
        """Tell whether the peers of a rule in `namespace` include an address, or the pod that has it."""
        if not peers:
            return True
        for peer in peers:
            if block := peer.get("ipBlock"):
                network = ip_network(block["cidr"], strict=False)
                holes = tuple(ip_network(text, strict=False) for text in block.get("except", ()))
                if address and inside(address, (network,)) and not inside(address, holes):
                    return True
            elif pod is not None and _selects(peer.get("podSelector", {}), pod.labels):
                if "namespaceSelector" not in peer:
                    if pod.namespace == namespace:
                        return True
                elif _selects(
                    peer["namespaceSelector"], self._cluster.namespaces.objects.get(pod.namespace, {})
                ):
                    return True
        return False


def _has_port(entries: list[Json] | None, port: Port, server: Pod | None) -> bool:
    """Tell whether the ports of a rule include a port. An empty list means all ports."""
    if not entries:
        return True
    protocol, number = port
    for entry in entries:
        if PROTOCOLS[entry.get("protocol", "TCP")] != protocol:
            continue
        first = entry.get("port")
        if isinstance(first, str):  # the name of a port of the server's pod
            if server is not None and (first, protocol, number) in server.ports:
                return True
        elif first is None or first <= number <= (entry.get("endPort") or first):
            return True
    return False


def _selects(selector: Json, labels: Mapping[str, str]) -> bool:
    terms = [Term(key, "In", (value,)) for key, value in selector.get("matchLabels", {}).items()]
    expressions = selector.get("matchExpressions", ())
    terms += (Term(each["key"], each["operator"], tuple(each.get("values", ()))) for each in expressions)
    return matches(tuple(terms), {key: (value,) for key, value in labels.items()})


def _workload(pod: Pod) -> Workload:
    labels = {key: value for key, value in pod.labels.items() if key != objects.SERVICE_ACCOUNT_LABEL}
    return Workload(pod.namespace, pod.name, labels)
