"""The router of embedded_router.py as a Kubernetes node."""

import asyncio
import json
import socket
from contextlib import nullcontext

from dnsproxy import config
from dnsproxy.daemon import app
from dnsproxy.kubernetes.agent import agent, node
from dnsproxy.kubernetes.agent.cluster import PODS, POLICIES
from dnsproxy.kubernetes.api.client import Resource
from dnsproxy.linux.veths import Veth
from dnsproxy.wire.addresses import from_text
from helpers.patience import PATIENCE, until
from helpers.pods.fake_cluster import FakeClient
from helpers.router.embedded_router import TENANT


def settings_of(router, **more):
    return config.read(json.dumps(router.settings | more), str(router.directory / "dnsproxy.yaml"))


class Cluster:
    """The real agent and daemon, with an API server in memory. The client is the only pod."""

    def __init__(self, router, monkeypatch):
        self.router, self.api, self.proxy = router, FakeClient(), None
        self.api.put(Resource("v1", "nodes"), "n1", spec={"podCIDRs": ["10.0.0.0/24", "fd00::/64"]})
        self.api.put(Resource("v1", "namespaces"), "default")
        self.label("tenant")
        number = router.namespace.call(lambda: socket.if_nametoindex("client"))
        link = Veth(number, "client", frozenset([from_text(TENANT), from_text("fd00::5")]))
        monkeypatch.setattr(agent, "Client", lambda _: nullcontext(self.api))
        monkeypatch.setattr(
            node, "survey", lambda _: node.Survey([link], addresses=frozenset([from_text("10.0.0.1")]))
        )

    def label(self, value):
        status = {"podIPs": [{"ip": TENANT}, {"ip": "fd00::5"}]}
        self.api.put(PODS, "default/tenant", {"app": value}, spec={"containers": []}, status=status)

    def policy(self, who="tenant", **rules):
        spec = {"endpointSelector": {"matchLabels": {"app": who}}, **rules}
        self.api.put(
            POLICIES[2], "default/p", apiVersion="policy.dnsproxy/v1", kind="EgressPolicy", spec=spec
        )

    def cilium_policy(self, *egress, **rules):
        spec = {"endpointSelector": {}, "egress": [*egress], **rules}
        self.api.put(
            POLICIES[0], "default/c", apiVersion="cilium.io/v2", kind="CiliumNetworkPolicy", spec=spec
        )

    async def event(self, reason, text):
        """Wait for an Event that has some text."""
        await until(lambda: any(e.get("reason") == reason and text in e["message"] for e in self.api.created))

    async def selected(self, *, audited=False):
        """Wait until the kernel has a policy for the pod."""

        def is_selected():
            endpoint = self.proxy.rules.force.endpoints.named("default/tenant")
            connections = self.proxy.rules.force.policy.connections(endpoint)
            return connections.restricted and connections.audited == audited

        await until(is_selected)
        await self.proxy.manager.in_force()

    def run(self, scenario, **settings):
        async def with_agent():
            section = {"node": "n1", "cni_cache": None, "interfaces": ["client"]}
            whole = settings_of(self.router, kubernetes=section, **settings)
            source = agent.NodeAgent(whole.kubernetes, None)
            async with app.running(whole, [source]) as self.proxy:
                await until(lambda: "default/tenant" in self.proxy.plan.places)
                await self.proxy.manager.in_force()
                await scenario()

        self.router.namespace.call(lambda: asyncio.run(asyncio.wait_for(with_agent(), PATIENCE)))
