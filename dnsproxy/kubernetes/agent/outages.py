"""Finds out that the network plugin keeps DNS from the pods with a policy, and tells them in an Event.

A query of such a pod has two legs that the plugin's own policies do not expect: from the pod to the agent on
its node, and from the node to the cluster's DNS. The kernel counts the losses on the first leg. The agent
tests the second leg itself.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections import defaultdict, deque
from contextlib import suppress
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.kubernetes.agent.interfaces import arrives_by
from dnsproxy.kubernetes.api.events import Reference
from dnsproxy.proxy.own_lookups.lookup import query
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT, to_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from dnsproxy.kubernetes.agent.cluster import Cluster
    from dnsproxy.kubernetes.agent.node import Placed
    from dnsproxy.kubernetes.agent.objects import Service
    from dnsproxy.kubernetes.api.events import Recorder

PERIOD: Final = 10.0  # seconds between two test queries while all is well
TIMEOUT: Final = 2.0
# A NetworkPolicy never blocks a pod's own node, so a DNS pod on this node may still answer its share.
REMEMBERED, FAILURES = 10, 3  # so many of the last test queries must get no answer
REPEAT: Final = 3_000.0  # seconds; the API server keeps an Event for an hour
PODS_AT_ONCE: Final = 10

log = structlog.get_logger("dnsproxy")


class DnsOutages:
    """Watches both legs. `changed` is called when `problems` has changed.

    The agent sets `pods` to those with a policy, and `node_addresses`. The daemon sets `lost`, which returns
    a sentence for each interface whose queries do not reach the proxy.
    """

    def __init__(self, cluster: Cluster, recorder: Recorder, changed: Callable[[], None]) -> None:
        self.pods: Collection[Placed] = ()
        self.node_addresses: Collection[bytes] = ()
        self.lost: Callable[[], Mapping[str, str]] = dict
        self.problems: list[str] = []
        self._cluster = cluster
        self._recorder = recorder
        self._changed = changed
        self._answered: defaultdict[bytes, deque[bool]] = defaultdict(lambda: deque(maxlen=REMEMBERED))
        self._told: dict[tuple[str, str], float] = {}  # by the pod's UID and the problem

    async def run(self) -> None:
        """Test and report until cancelled."""
        while True:
            problems = await self._test_cluster_dns() if self.pods else []
            if problems != self.problems:
                for problem in problems:
                    log.error("pods with a policy cannot look up names", problem=problem)
                self.problems = problems
                self._changed()
            self._tell_pods(time.monotonic())
            # After a failure, test again soon: both the report and its end should come quickly.
            in_doubt = any(not all(results) for results in self._answered.values())
            await asyncio.sleep(TIMEOUT / 4 if in_doubt and self.pods else PERIOD)

    async def _test_cluster_dns(self) -> list[str]:
        services = [service for service in self._cluster.dns_services() if service.addresses]
        if not services and not self._cluster.settings.dns:
            return ["the cluster's DNS was not found in kube-system: set kubernetes.dns to its address"]
        for address in self._answered.keys() - {service.addresses[0] for service in services}:
            del self._answered[address]
        problems = []
        for service in services:
            address = service.addresses[0]
            results = self._answered[address]
            results.append(await answers(address, f"kubernetes.default.svc.{self._cluster.settings.domain}"))
            if results.count(False) >= FAILURES:
                problems.append(
                    f"the cluster's DNS at {to_text(address)} does not answer the node "
                    f"{self._cluster.node}, which forwards the queries of pods with a policy. If a "
                    f"NetworkPolicy protects the pods of {service.namespace}/{service.name}, add this rule "
                    f"for that node to its ingress: {self._ingress_rule(service)}"
                )
        return problems

    def _ingress_rule(self, dns: Service) -> str:
        """Return the rule that admits this node, which may send from the address of a tunnel or bridge."""
        candidates = set(self.node_addresses)
        for service in self._cluster.services.objects.values():
            candidates -= set(service.addresses)  # with IPVS, every node has these
        peers = []
        for address in sorted(candidates):
            network = ip_network(address)
            if len(address) == len(dns.addresses[0]) and not (network.is_loopback or network.is_link_local):
                peers.append(f'{{ipBlock: {{cidr: "{network}"}}}}')
        if not peers:  # An empty list would admit everybody.
            peers.append("{ipBlock: {cidr: NETWORK_OF_THE_NODE}}")
        port = dns.targets.get((socket.IPPROTO_UDP, DNS_PORT), DNS_PORT)
        ports = f"{{port: {port}, protocol: UDP}}, {{port: {port}, protocol: TCP}}"
        return f"{{from: [{', '.join(peers)}], ports: [{ports}]}}"

    def _tell_pods(self, now: float) -> None:
        lost, due = self.lost(), {}
        for entry in self.pods:
            interfaces = {arrives_by(link) for link in entry.links.values()}
            for problem in (*self.problems, *(lost[name] for name in interfaces & lost.keys())):
                due[entry.pod.uid, problem] = entry.pod
        self._told = {case: at for case, at in self._told.items() if case in due and now - at < REPEAT}
        for uid, problem in sorted(due.keys() - self._told.keys())[:PODS_AT_ONCE]:
            self._told[uid, problem] = now
            pod = due[uid, problem]
            about = Reference("v1", "Pod", pod.namespace, pod.name, uid)
            self._recorder.record(about, "DnsUnreachable", problem[0].upper() + problem[1:])


async def answers(server: bytes, name: str) -> bool:
    """Tell whether a server replies. Each query has a new port, so that a Service picks a pod anew."""
    loop, family = asyncio.get_running_loop(), socket.AF_INET if len(server) == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        sock.connect((to_text(server), DNS_PORT))
        sock.send(query(secrets.randbits(16), names.from_text(name), 1))  # type A
        return bool(await asyncio.wait_for(loop.sock_recv(sock, 512), TIMEOUT))
    return False
