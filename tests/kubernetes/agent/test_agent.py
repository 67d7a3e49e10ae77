"""The agent of a node, with an API server in memory: what one policy may do to the pods of others."""

import asyncio
import json
import random
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace

import pytest
from helpers.patience import soon
from helpers.pods.fake_cluster import FakeClient, background
from helpers.variants import exhaustive_after

from dnsproxy import config
from dnsproxy.config import KubernetesSection
from dnsproxy.kubernetes.agent import agent, first_lookups, node, reader
from dnsproxy.kubernetes.agent.cluster import CIDR_GROUPS, PODS, POLICIES, SLICES
from dnsproxy.kubernetes.api.client import Resource
from dnsproxy.linux.veths import Veth
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.endpoints import EndpointTable, built_in_host
from dnsproxy.rules.policy import Policy
from dnsproxy.rules.resolvers import Via
from dnsproxy.sources.documents import documents
from dnsproxy.sources.files import no_documents
from dnsproxy.sources.rulebook import Rulebook
from dnsproxy.sources.source import DaemonServices
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text

DB, OUTSIDE = "10.244.1.2", "192.0.2.1"
NAMESPACES, SERVICES = Resource("v1", "namespaces"), Resource("v1", "services")
TO_DB = [{"toEndpoints": [{"matchLabels": {"app": "db"}}]}]


def services(look_up):
    return DaemonServices(seen=Seen(), closed_endpoints=dict, look_up=look_up, lost_queries=dict)


def new_agent():
    return agent.NodeAgent(KubernetesSection(node="n1", cni_cache=None), None)


class World:
    def __init__(self):
        self.api, self.links, self.last = FakeClient(), [], None
        self.all_pods = self.api.slow[PODS.path()] = asyncio.Event()
        self.api.put(Resource("v1", "nodes"), "n1", spec={"podCIDRs": ["10.244.1.0/24"]})
        for name in ("shop", "other"):
            self.api.put(Resource("v1", "namespaces"), name)
        self.pod("shop/db")

    def pod(self, key):
        number = len(self.links) + 2
        address = f"10.244.1.{number}"
        self.links.append(Veth(number, f"veth{number}", frozenset([from_text(address)])))
        labels = {"app": key.partition("/")[2]}
        self.api.put(PODS, key, labels, spec={"containers": []}, status={"podIPs": [{"ip": address}]})

    def policy(self, key, **rules):
        spec = {"endpointSelector": {}, **rules}
        self.api.put(POLICIES[0], key, apiVersion="cilium.io/v2", kind="CiliumNetworkPolicy", spec=spec)

    @asynccontextmanager
    async def running(self):
        source = new_agent()
        source.restore({"source/kubernetes": self.last.snapshot()} if self.last else {})
        self.published = asyncio.Queue()
        async with background(source.run(self.published.put)):
            yield source

    async def until(self, condition):
        while self.last is None or not condition():
            self.last = await soon(self.published.get())

    def reached_by(self, key):
        """Return which of two addresses a pod may connect to; None while it is unknown."""
        table = EndpointTable(self.last.endpoints, built_in_host())
        if (pod := table.named(key)) is None:
            return None
        rules = Policy(self.last.policies, table, "default").connections(pod)
        return [
            ip for ip in (DB, OUTSIDE) if decide(rules, Flow(Destination(from_text(ip), (6, 80)))).allowed
        ]

    async def bystander_starts(self):
        self.pod("other/bystander")
        await self.until(lambda: self.reached_by("other/bystander") == [DB, OUTSIDE])


@pytest.fixture
def world(monkeypatch):
    made = World()
    monkeypatch.setattr(agent, "Client", lambda _: nullcontext(made.api))
    monkeypatch.setattr(node, "survey", lambda _: node.Survey(list(made.links)))
    return made


async def test_only_the_pods_that_need_a_list_wait_for_it(world):
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db"))
        world.policy("shop/p", egress=TO_DB)
        await world.until(lambda: world.last.restricts)
        world.pod("shop/new")
        await world.bystander_starts()
        assert (world.reached_by("shop/db"), world.reached_by("shop/new")) == ([DB, OUTSIDE], None)
        world.all_pods.set()
        await world.until(lambda: world.reached_by("shop/new") is not None)
        assert world.reached_by("shop/db") == world.reached_by("shop/new") == [DB]


@pytest.mark.parametrize("successor", ["shop/old", "shop/renamed"])
async def test_a_pod_keeps_its_last_policy_while_the_next_one_waits(world, successor):
    world.policy("shop/old", egress=[{"toCIDR": [OUTSIDE]}])
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db"))
        world.policy(successor, egress=TO_DB)
        if successor != "shop/old":
            world.api.delete(POLICIES[0], "shop/old")
        world.policy("other/p", egress=[{}])
        world.pod("other/closed")
        await world.until(lambda: world.reached_by("other/closed") == [])
        assert world.reached_by("shop/db") == [OUTSIDE]
        world.all_pods.set()
        await world.until(lambda: world.reached_by("shop/db") == [DB])


@pytest.mark.parametrize(
    "restriction",
    [
        {"egress": [{"toCIDR": ["198.51.100.1"]}]},
        {"egressDeny": [{"toCIDR": [OUTSIDE]}], "enableDefaultDeny": {"egress": False}},
    ],
    ids=["default deny", "denial"],
)
async def test_a_restriction_that_moves_into_a_waiting_policy_holds_meanwhile(world, restriction):
    world.policy("shop/old", **restriction)
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db") is not None)
        world.policy("shop/new", egress=TO_DB)
        world.policy("shop/old", egress=[{"toCIDR": ["198.51.100.1"]}], enableDefaultDeny={"egress": False})
        world.policy("other/p", egress=[{}])
        world.pod("other/closed")
        await world.until(lambda: world.reached_by("other/closed") == [])
        assert OUTSIDE not in world.reached_by("shop/db")


async def test_restored_peers_hold_until_their_list_is_back(world):
    world.policy("shop/p", egress=TO_DB)
    world.all_pods.set()
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db"))
    world.all_pods.clear()
    async with world.running():
        await world.bystander_starts()
        assert world.reached_by("shop/db") == [DB]


async def test_the_second_restore_of_a_take_over_reads_no_policy_and_no_list_again(world, monkeypatch):
    world.api.put(CIDR_GROUPS, "outside", spec={"externalCIDRs": [f"{OUTSIDE}/32"]})
    world.policy("shop/p", egress=[{"toCIDRSet": [{"cidrGroupRef": "outside"}]}])
    world.all_pods.set()
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db") == [OUTSIDE])
    memo, successor = {"source/kubernetes": world.last.snapshot()}, new_agent()
    first = successor.restore(memo)
    reads = []
    monkeypatch.setattr(documents, "read", reads.append)
    second = successor.restore(memo)
    assert (reads, second.policies) == ([], first.policies)
    # The firewall compiles the members of a group again unless they are the same object.
    (listed,) = (group for group in first.peers if group.external)
    assert second.peers[listed] is first.peers[listed]


async def test_a_long_block_list_denies_its_addresses_and_no_others(world):
    blocked = [f"100.100.{number >> 7}.{number % 128 * 2}/32" for number in range(16_000)]
    world.policy("shop/p", enableDefaultDeny={"egress": False}, egressDeny=[{"toCIDR": [*blocked, OUTSIDE]}])
    async with world.running():
        await world.until(lambda: world.last.policies)
        assert (world.last.errors, world.reached_by("shop/db")) == ((), [DB])


async def test_objects_that_raise_an_exception_fail_alone(world, monkeypatch):
    monkeypatch.setattr(reader, "read", lambda *_, **__: 1 / 0)
    world.policy("shop/p", egress=TO_DB)
    world.api.put(PODS, "shop/odd", spec={})
    async with world.running():
        await world.bystander_starts()
        assert world.reached_by("shop/db") == []
        pod_error, policy_error = map(str, world.last.errors)
        assert "cannot read pods shop/odd" in pod_error
        assert "ZeroDivisionError" in policy_error


class Lookups:
    """Stands for the proxy. No lookup ends before `finished` is set."""

    def __init__(self):
        self.asked, self.finished = asyncio.Queue(), asyncio.Event()

    async def __call__(self, lookups, _seconds):
        self.asked.put_nowait([(pod.key, names.to_text(name)) for pod, name in lookups])
        await self.finished.wait()


async def test_a_first_policy_waits_for_its_exact_names_and_holds_up_nobody_else(world):
    lookups = Lookups()
    async with world.running() as source:
        source.attach(services(lookups))
        await world.until(lambda: world.reached_by("shop/db") == [DB, OUTSIDE])
        world.policy("shop/p", egress=[{"toFQDNs": [{"matchName": "a.test"}, {"matchPattern": "*.b.test"}]}])
        assert await soon(lookups.asked.get()) == [("shop/db", "a.test.")]
        await world.bystander_starts()
        assert world.reached_by("shop/db") == [DB, OUTSIDE]
        lookups.finished.set()
        await world.until(lambda: world.reached_by("shop/db") == [])


async def test_a_label_that_brings_a_policy_of_another_pod_waits_for_its_names_too(world):
    lookups, selector = Lookups(), {"matchLabels": {"app": "web"}}
    world.pod("shop/web")
    world.policy("shop/p", endpointSelector=selector, egress=[{"toFQDNs": [{"matchName": "a.test"}]}])
    async with world.running() as source:
        source.attach(services(lookups))
        await world.until(lambda: world.reached_by("shop/web") == [])
        world.api.put(
            PODS, "shop/db", {"app": "web"}, spec={"containers": []}, status={"podIPs": [{"ip": DB}]}
        )
        assert await soon(lookups.asked.get()) == [("shop/db", "a.test.")]
        await world.bystander_starts()
        assert (world.reached_by("shop/db"), world.reached_by("shop/web")) == ([DB, OUTSIDE], [])
        lookups.finished.set()
        await world.until(lambda: world.reached_by("shop/db") == [])
        assert lookups.asked.empty()


async def test_a_tenant_cannot_keep_its_pod_free_by_changing_its_policy(world, monkeypatch):
    lookups = Lookups()
    async with world.running() as source:
        source.attach(services(lookups))
        await world.until(lambda: world.reached_by("shop/db") == [DB, OUTSIDE])
        world.policy("shop/p", egress=[{"toFQDNs": [{"matchName": "a.test"}]}])
        await soon(lookups.asked.get())
        monkeypatch.setattr(first_lookups, "LONGEST_WAIT", 0)
        world.policy("shop/p", egress=[{"toFQDNs": [{"matchName": "b.test"}]}])
        await world.until(lambda: world.reached_by("shop/db") == [])
        assert lookups.asked.empty()


async def test_after_an_upgrade_a_service_opens_by_lookup_until_its_backends_are_listed(world):
    def by_lookup():
        ((_, grant),) = (entry for statement in world.last.policies for entry in statement.grants)
        return not any(group.has(from_text(DB)) for group in grant.never)

    spec = {"endpointSelector": {}, "allow": ["db:80"]}
    world.api.put(POLICIES[2], "shop/p", apiVersion="policy.dnsproxy/v1", kind="EgressPolicy", spec=spec)
    world.api.put(Resource("v1", "services"), "shop/db", spec={"clusterIPs": ["None"]})
    labels = {"kubernetes.io/service-name": "db"}
    world.api.put(SLICES, "shop/db-1", labels, endpoints=[{"addresses": [DB]}])
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db") == [DB])
    stored = json.loads(world.last.snapshot())
    (nodes,) = (group.name for group in world.last.peers if group.text == "all nodes")
    stored["peers"] = {nodes: []}  # the only group that 0.2.0 had for this policy
    world.last = replace(world.last, snapshot=lambda: json.dumps(stored).encode())
    listed = world.api.slow[SLICES.path()] = asyncio.Event()
    async with world.running():
        await world.bystander_starts()
        assert by_lookup()
        listed.set()
        await world.until(lambda: not by_lookup())
        assert world.reached_by("shop/db") == [DB]


async def test_a_pod_stays_unknown_until_its_namespace_is_known(world):
    world.pod("late/app")
    async with world.running():
        await world.bystander_starts()
        assert world.reached_by("late/app") is None
        world.api.put(Resource("v1", "namespaces"), "late")
        await world.until(lambda: world.reached_by("late/app") == [DB, OUTSIDE])


async def test_a_new_pod_leaves_the_endpoints_and_policies_of_the_others_alone(world):
    world.policy("shop/p", egress=[{"toCIDR": [OUTSIDE]}])
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db"))
        (db,), policies = world.last.endpoints, world.last.policies
        await world.bystander_starts()
        assert any(endpoint is db for endpoint in world.last.endpoints), "its rules would be made anew"
        assert world.last.policies == policies


async def test_the_last_policy_ends_if_it_was_deleted_while_the_agent_was_down(world):
    world.policy("shop/p", egress=[{}])
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db") == [])
    world.api.delete(POLICIES[0], "shop/p")
    async with world.running():
        await world.bystander_starts()
        assert world.reached_by("shop/db") == [DB, OUTSIDE]


@pytest.mark.parametrize("status", [503, 410])
async def test_a_new_pod_waits_while_the_watch_of_policies_is_behind(world, status):
    world.policy("shop/p", egress=[{"toCIDR": [OUTSIDE]}])
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db") == [OUTSIDE])
        world.api.refuse(POLICIES[0].path(), status)
        world.policy("other/p", egress=[{}])
        world.pod("other/new")
        # A known pod still follows its labels. This change also shows that the new pod has arrived.
        known = world.api.objects[PODS.path()]["shop/db"]
        world.api.put(PODS, "shop/db", {"tier": "1"}, spec=known["spec"], status=known["status"])
        await world.until(lambda: any("tier" in pod.labels for pod in world.last.endpoints))
        assert (world.reached_by("shop/db"), world.reached_by("other/new")) == ([OUTSIDE], None)
        world.api.answers.clear()
        await world.until(lambda: world.reached_by("other/new") is not None)
        assert world.reached_by("other/new") == []


@pytest.mark.parametrize("status", [503, 410])
async def test_a_new_pod_waits_while_the_watch_of_namespaces_is_behind(world, status):
    async with world.running():
        await world.until(lambda: world.reached_by("shop/db"))
        world.api.refuse(NAMESPACES.path(), status)
        world.api.put(NAMESPACES, "shop", {"restricted": "yes"})
        world.pod("shop/new")
        known = world.api.objects[PODS.path()]["shop/db"]
        world.api.put(PODS, "shop/db", {"tier": "1"}, spec=known["spec"], status=known["status"])
        await world.until(lambda: any("tier" in pod.labels for pod in world.last.endpoints))
        assert world.reached_by("shop/new") is None
        world.api.answers.clear()
        await world.until(lambda: world.reached_by("shop/new") is not None)
        (new,) = (pod for pod in world.last.endpoints if pod.key == "shop/new")
        assert new.labels["io.cilium.k8s.namespace.labels.restricted"] == "yes"


async def test_a_watch_that_no_policy_needs_stays_current_when_the_source_runs_again(world):
    world.policy("shop/p", egress=TO_DB)
    world.all_pods.set()
    async with world.running() as source:
        await world.until(lambda: world.reached_by("shop/db") == [DB])
        world.api.delete(POLICIES[0], "shop/p")
        await world.until(lambda: not world.last.policies)
    async with background(source.run(world.published.put)):
        world.api.delete(PODS, "shop/db")
        world.pod("shop/web")
        await world.until(lambda: world.reached_by("shop/web"))
        world.policy("shop/p", egress=TO_DB)
        await world.until(lambda: world.last.policies)
        assert not any(from_text(DB) in members for members in world.last.peers.values())


async def test_the_interfaces_of_an_unusual_plugin_stay_governed_while_the_node_has_no_pod(world):
    world.links[0] = world.links[0]._replace(name="po12ab")
    for _ in range(3):  # The third start has a snapshot without any pod.
        async with world.running():
            world.last = None
            await world.until(lambda: world.last.snapshot)  # What was only restored has none.
        world.links.clear()
        assert "po*" in [interface.name for interface in world.last.interfaces]


# -- which pods get new rules

IN_SYSTEM = {"k8s:io.kubernetes.pod.namespace": "kube-system"}
DNS_PEERS = [
    {"toEndpoints": [{"matchLabels": IN_SYSTEM | {"k8s-app": "kube-dns"}}]},
    {"toEndpoints": [{"matchLabels": IN_SYSTEM}]},
    {"toEndpoints": [{"matchLabels": IN_SYSTEM | {"k8s-app": "other-dns"}}]},
    {"toEndpoints": [{"matchLabels": IN_SYSTEM | {"track": "stable"}}]},
    {"toServices": [{"k8sServiceSelector": {"selector": {"matchLabels": {"track": "stable"}}}}]},
    {"toEntities": ["cluster"]},
]


def to_port(peers, port="53", name=None):
    rules = {"rules": {"dns": [{"matchName": name}]}} if name else {}
    return peers | {"toPorts": [{"ports": [{"port": port, "protocol": "UDP"}], **rules}]}


class Compiled:
    """The agent with the daemon's rulebook, which compiles only the statements that are new."""

    def __init__(self, world):
        self.world, self._edits = world, 0
        world.all_pods.set()
        world.api.put(NAMESPACES, "kube-system")
        world.pod("other/web")
        self.dns_service()
        self.start()

    def start(self):
        settings = config.read("{}", "dnsproxy.yaml")
        self.source = agent.NodeAgent(KubernetesSection(node="n1", cni_cache=None), None)
        self.rules = Rulebook(settings.policy, no_documents(settings), (), [self.source])

    def dns_service(self, app="kube-dns", target=53, labels=None):
        ports = [{"protocol": "UDP", "port": 53, "targetPort": target}]
        spec = {"clusterIPs": ["10.96.0.10"], "selector": {"k8s-app": app}, "ports": ports}
        self.world.api.put(SERVICES, "kube-system/kube-dns", labels, spec=spec)

    def running(self):
        async def publish(contribution):
            await self.rules.publish(self.source.name, contribution)
            self.assert_verdicts_are_current()
            self.world.published.put_nowait(contribution)

        self.world.published = asyncio.Queue()
        return background(self.source.run(publish))

    async def settle(self):
        """Return the compiled rules of both pods, once a later edit has arrived that concerns neither."""
        self._edits += 1
        key = f"kube-system/marker{self._edits}"
        self.world.pod(key)
        await self.world.until(lambda: any(pod.key == key for pod in self.world.last.endpoints))
        force = self.rules.force
        pods = filter(None, map(force.endpoints.named, ("shop/db", "other/web")))
        return {pod.key: force.policy.selection(pod) for pod in pods}

    def is_in_force(self, text):
        policies = json.loads(self.world.last.snapshot())["policies"]
        return any(text in written.replace(" ", "") for _, _, written in policies)

    def assert_verdicts_are_current(self):
        force = self.rules.force
        anew = Policy([*map(replace, force.policy.statements)], force.endpoints, "default")
        for pod in force.endpoints.endpoints:
            assert self.verdicts(force.policy, pod) == self.verdicts(anew, pod), pod.key

    @staticmethod
    def verdicts(policy, pod):
        views = [policy.view(pod, server=server) for server in (None, Via.CLUSTER_DNS)]
        allowed = [view.verdict(names.from_text(name)).allowed for view in views for name in ("a", "b", "c")]
        return allowed, policy.selection(pod).opens_other_servers


@pytest.mark.parametrize("peers", DNS_PEERS, ids=range(len(DNS_PEERS)))
async def test_the_policy_of_a_tenant_leaves_the_rules_of_other_pods_alone(world, peers):
    compiled = Compiled(world)
    world.policy("shop/p", egress=[to_port(DNS_PEERS[0], name="a"), {"toFQDNs": [{"matchName": "a"}]}])
    async with compiled.running():
        before = await compiled.settle()
        for name in "bc":
            world.policy("other/p", egress=[to_port(peers, name=name)])
            await world.until(lambda name=name: compiled.is_in_force(f'"matchName":"{name}"'))
            former, before = before, await compiled.settle()
            assert before["shop/db"] is former["shop/db"]
            assert before["other/web"] is not former["other/web"]


@pytest.mark.parametrize("seed", exhaustive_after(3, range(20)))
async def test_after_random_edits_the_verdicts_are_those_of_a_full_compilation(world, seed):
    rng, compiled = random.Random(seed), Compiled(world)

    def rule(name=None):
        return to_port(rng.choice(DNS_PEERS), rng.choice(["53", "53", "5353"]), name)

    def edit():
        app, track = rng.choice(["kube-dns", "other-dns"]), {"track": rng.choice(["stable", "canary"])}
        key = rng.choice(["shop/p", "shop/q", "other/p"])
        match rng.choice(["policy", "policy", "deletion", "pod", "service", "service"]):
            case "policy":
                allowed = [rule(rng.choice([None, "a", "b"])) for _ in range(2)]
                world.policy(key, egress=allowed, egressDeny=[rule() for _ in range(rng.random() < 0.3)])
            case "deletion" if key in world.api.objects[POLICIES[0].path()]:
                world.api.delete(POLICIES[0], key)
            case "pod":
                status = {"podIPs": [{"ip": "10.244.2.2"}]}
                world.api.put(
                    PODS, "kube-system/dns", track | {"k8s-app": app}, spec={"containers": []}, status=status
                )
            case "service":
                compiled.dns_service(app, rng.choice([53, 5353]), track)

    async with compiled.running():  # It compares the verdicts after each contribution.
        for _ in range(25):
            edit()
            await compiled.settle()


async def test_the_second_restore_of_a_take_over_follows_a_change_of_the_dns_service(world):
    compiled, snapshots = Compiled(world), []
    world.policy("shop/p", egress=[to_port(DNS_PEERS[0], name="a")])
    async with compiled.running():
        for app in "kube-dns", "other-dns":
            compiled.dns_service(app)
            await compiled.settle()
            snapshots.append({"source/kubernetes": world.last.snapshot()})
    compiled.start()
    may_ask = []
    for memo in snapshots:
        compiled.rules.restore(memo)
        force = compiled.rules.force
        view = force.policy.view(force.endpoints.named("shop/db"), server=Via.CLUSTER_DNS)
        may_ask.append(view.verdict(names.from_text("a")).allowed)
    assert may_ask == [True, False]
