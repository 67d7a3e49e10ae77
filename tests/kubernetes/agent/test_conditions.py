"""Which agents write the status of a policy, and how often."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from helpers.pods.fake_cluster import FakeClient, background

from dnsproxy.config import KubernetesSection
from dnsproxy.kubernetes.agent.cluster import POLICIES, Cluster
from dnsproxy.kubernetes.agent.conditions import Conditions
from dnsproxy.kubernetes.agent.peers import Groups
from dnsproxy.kubernetes.agent.policies import Policies
from dnsproxy.kubernetes.api.client import ApiError, Resource

pytestmark = pytest.mark.virtual

NODES = [f"n{number}" for number in range(12)]
POLICY = {
    "apiVersion": "cilium.io/v2",
    "kind": "CiliumNetworkPolicy",
    "spec": {"endpointSelector": {}, "egress": [{}]},
}
VALID = {"type": "Valid", "status": "True"}


class Server(FakeClient):
    def __init__(self, refusal=None):
        super().__init__()
        self.refusal, self.patches = refusal, []
        for name in NODES:
            ready = {"conditions": [{"type": "Ready", "status": "True"}]}
            self.put(Resource("v1", "nodes"), name, spec={}, status=ready)
        self.put(POLICIES[0], "shop/web", **POLICY, status={"conditions": [VALID]})

    async def request(self, method, path, body=None, query=None):
        if method != "PATCH":
            return await super().request(method, path, body, query)
        self.patches.append(body["status"]["conditions"])
        if self.refusal:
            raise ApiError("refused", self.refusal)
        self.put(POLICIES[0], "shop/web", **POLICY, status=body["status"])
        return body


@asynccontextmanager
async def agent_on(server, node):
    """Yield a function that lets the agent write its conditions for some seconds."""
    cluster, policies = (
        Cluster(KubernetesSection(), node, lambda *_: None),
        Policies(Groups(), "cluster.local"),
    )
    conditions = Conditions(cluster, policies)

    async def watch():
        async with asyncio.TaskGroup() as tasks:
            cluster.start(server, tasks)

    async def work(seconds):
        for now in seconds:
            await conditions.write(server, now)
            await asyncio.sleep(1)

    async with background(watch()):
        await asyncio.sleep(60)
        policies.put(cluster.policies[0].objects["shop/web"])
        yield work


async def test_three_nodes_write_at_once_and_any_other_steps_in():
    prompt = 0
    for node in NODES:
        server = Server()
        async with agent_on(server, node) as work:
            await work(range(2))
            prompt += len(server.patches)
            await work(range(2, 30))
        async with agent_on(server, node) as work:  # after a restart, it finds the condition
            await work(range(30))
        ((foreign, own),) = server.patches
        assert (foreign, own["type"], own["status"]) == (VALID, "Accepted", "True")
    assert prompt == 3


async def test_a_crd_without_a_status_is_asked_less_and_less_until_it_has_one():
    server = Server(refusal=404)
    async with agent_on(server, "n0") as work:
        await work(range(600))
        assert 0 < len(server.patches) < 12
        server.refusal, server.patches = None, []
        await work(range(600, 1000))
    assert len(server.patches) == 1
