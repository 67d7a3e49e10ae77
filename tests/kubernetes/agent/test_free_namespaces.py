"""Which namespaces the agent lists for the gate of a boot."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace

import pytest
from helpers.patience import soon
from helpers.pods.fake_cluster import FakeClient, background

from dnsproxy.config import KubernetesSection
from dnsproxy.kubernetes.agent import agent, node
from dnsproxy.kubernetes.agent.cluster import POLICIES
from dnsproxy.kubernetes.api.client import Resource
from dnsproxy.kubernetes.chart import cni_gate
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.rules.policy import Policy
from dnsproxy.sources import inputs
from dnsproxy.sources.source import DaemonServices

NAMESPACES = Resource("v1", "namespaces")
NAME, TEAM = "k8s:io.kubernetes.pod.namespace", "io.cilium.k8s.namespace.labels.team"
ALL = ["bank", "hooks", "shop"]
SERVICES = DaemonServices(Seen(), dict, None, dict, may_refuse=lambda _: True)


class Node:
    def __init__(self):
        self.api, self.reports = FakeClient(), asyncio.Queue()
        self.api.put(Resource("v1", "nodes"), "n1", spec={"podCIDRs": ["10.244.1.0/24"]})
        for name in ALL:
            self.api.put(NAMESPACES, name, {"team": "money"} if name == "bank" else {})
        self.source = agent.NodeAgent(KubernetesSection(node="n1", cni_cache=None), None)
        self.source.attach(SERVICES)

    def policy(self, key, selector, **rules):
        kind = "CiliumNetworkPolicy" if "/" in key else "CiliumClusterwideNetworkPolicy"
        (resource,) = (each for each in POLICIES if f"{kind.lower()[:-1]}ies" in each.path())
        spec = {"endpointSelector": selector, **(rules or {"egress": [{}]})}
        self.api.put(resource, key, apiVersion="cilium.io/v2", kind=kind, spec=spec)

    def running(self):
        return background(self.source.run(asyncio.Queue().put))

    async def first_report(self):
        async with self.running():
            return await soon(self.reports.get())

    async def until_it_lists(self, *names):
        while await soon(self.reports.get()) != list(names):
            pass


@pytest.fixture
def here(monkeypatch):
    made = Node()
    monkeypatch.setattr(agent, "Client", lambda _: nullcontext(made.api))
    monkeypatch.setattr(node, "survey", lambda _: node.Survey([]))
    monkeypatch.setattr(cni_gate, "report", lambda **report: made.reports.put_nowait(report["passing"]))
    return made


def expression(key, operator, *values):
    return {"matchExpressions": [{"key": key, "operator": operator, "values": list(values)}]}


@pytest.mark.parametrize(
    ("key", "selector", "rules", "free"),
    [
        ("shop/p", {"matchLabels": {"app": "absent"}}, {}, ["bank", "hooks"]),
        ("shop/p", {}, {"egressDeny": [{"toEntities": ["world"]}]}, ["bank", "hooks"]),
        ("shop/p", {}, {"egress": [{"toCIDR": ["typo"]}]}, ["bank", "hooks"]),
        ("shop/p", {}, {"ingress": [{}]}, ALL),
        ("p", {"matchLabels": {"app": "absent"}}, {}, []),
        ("p", {"matchLabels": {"app": "absent", NAME: "shop"}}, {}, ["bank", "hooks"]),
        ("p", expression(NAME, "NotIn", "hooks"), {}, ["hooks"]),
        ("p", expression("app", "NotIn", "hooks"), {}, []),
        ("p", {"matchLabels": {TEAM: "money"}}, {}, ["hooks", "shop"]),
        ("p", expression(TEAM, "DoesNotExist"), {}, ["bank"]),
    ],
)
async def test_a_namespace_is_listed_unless_a_policy_could_select_its_pods(here, key, selector, rules, free):
    here.policy(key, selector, **rules)
    assert await here.first_report() == free


def in_file(selector, more=""):
    spec = f"{{endpointSelector: {{matchLabels: {selector}}}, allow: [a.example]{more}}}"
    return (
        f"apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {{name: p, namespace: shop}}\nspec: {spec}"
    )


@pytest.mark.parametrize(
    ("text", "enforcement", "free"),
    [
        (in_file("{app: web}"), "default", ["bank", "hooks"]),
        (in_file("{app: web}", ", mode: audit"), "default", ALL),
        (in_file("{app: web}", ", mode: audit"), "always", []),
        ("{clients: [host], allow: [a.example]}", "default", ALL),
        ("{clients: [10.244.0.0/16], allow: [a.example]}", "default", []),
    ],
)
async def test_the_files_and_settings_of_the_node_count_too(here, text, enforcement, free):
    table, policy = inputs.load([("p.yaml", text)], None)
    here.source.attach(replace(SERVICES, whole_policy=lambda: Policy(policy.statements, table, enforcement)))
    assert await here.first_report() == free


async def test_the_list_follows_policies_and_namespaces(here):
    async with here.running():
        await here.until_it_lists(*ALL)
        here.policy("p", {"matchLabels": {TEAM: "money"}})
        await here.until_it_lists("hooks", "shop")
        here.api.put(NAMESPACES, "shop", {"team": "money"})
        here.api.put(NAMESPACES, "new")
        await here.until_it_lists("hooks", "new")


async def test_a_restored_agent_lists_nothing_before_it_has_all_policies(here):
    published = asyncio.Queue()
    here.policy("shop/p", {})
    async with background(here.source.run(published.put)):
        stored = (await soon(published.get())).snapshot()
    here.reports = asyncio.Queue()
    here.source = agent.NodeAgent(KubernetesSection(node="n1", cni_cache=None), None)
    here.source.restore({"source/kubernetes": stored})
    here.source.attach(SERVICES)
    policies = here.api.slow[POLICIES[0].path()] = asyncio.Event()
    async with here.running():
        assert await soon(here.reports.get()) is None
        policies.set()
        await here.until_it_lists("bank", "hooks")
