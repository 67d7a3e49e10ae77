"""What policies from the API server mean, judged without traffic."""

from ipaddress import ip_network

import pytest
import yaml
from core import BOUNDS

from dnsproxy.cache.caches import Caches
from dnsproxy.config import KubernetesSection
from dnsproxy.kube.watch import key_of
from dnsproxy.namemanager.plan import Plan
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.endpoints import EndpointTable, built_in_host
from dnsproxy.rules.policy import Policy
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.kubernetes import objects, snapshot
from dnsproxy.sources.kubernetes.cluster import Cluster
from dnsproxy.sources.kubernetes.node import LocalPods
from dnsproxy.sources.kubernetes.peers import Groups, Resolver
from dnsproxy.sources.kubernetes.policies import Policies, groups_of
from dnsproxy.sources.kubernetes.reports import SearchList
from dnsproxy.sources.source import Contribution
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as address

CLIENT = snapshot.endpoint("shop", "client", {"app": "client"}, ["10.244.1.5"], [7])
SIBLING = snapshot.endpoint("shop", "sibling", {}, ["10.244.1.6"], [8])
STRANGER = snapshot.endpoint("other", "client", {"app": "client"}, ["10.244.1.7"], [9])
HOST = built_in_host()
NAMES = "egress: [{toFQDNs: [{matchPattern: '*'}]}]"
TO_DB = "egress: [{toEndpoints: [{matchLabels: {app: db}}], toPorts: [{ports: [{port: '80'}]}]}]"


class World:
    def __init__(self, rules, kind="CiliumNetworkPolicy", local_pod="10.244.1.5"):
        groups, self.local_pod = Groups(), address(local_pod)
        self.cluster = Cluster(KubernetesSection(), "n1", lambda *change: self.resolver.changed(*change))
        self.resolver, self.policies = Resolver(self.cluster, groups), Policies(groups, "cluster.local")
        ips = [{"type": "InternalIP", "address": "192.168.0.1"}, {"type": "ExternalIP", "address": "8.8.1.1"}]
        self.tell("nodes", "n1", spec={"podCIDRs": ["10.244.1.0/24"]}, status={"addresses": ips})
        self.tell("services", "shop/db", spec={"clusterIPs": ["10.96.0.7"]})
        self.tell("services", "kube-system/kube-dns", spec={"selector": {"k8s-app": "kube-dns"}})
        self.write(rules, kind)

    def tell(self, resource, key, labels=None, **parts):
        namespace, _, name = key.rpartition("/")
        metadata = {
            "name": name,
            "namespace": namespace,
            "uid": key,
            "labels": labels,
            "creationTimestamp": "",
        }
        watch, item = getattr(self.cluster, resource), {"metadata": metadata, **parts}
        watch._put(key_of(item), watch.reduce(item))

    def pod(self, key, ip, labels, phase="Running", **spec):
        self.tell(
            "pods",
            key,
            labels,
            spec={"containers": [], **spec},
            status={"podIPs": [{"ip": ip}], "phase": phase},
        )

    def write(self, rules, kind="CiliumNetworkPolicy"):
        spec = {
            "endpointSelector": {"matchLabels": {"app": "client"}},
            **yaml.load(f"{{{rules}}}", yaml.CSafeLoader),
        }
        version = "policy.dnsproxy/v1" if kind == "EgressPolicy" else "cilium.io/v2"
        metadata = {"name": "p", "uid": "1"} | ({} if "wide" in kind else {"namespace": "shop"})
        self.read = self.policies.put(
            objects.policy({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
        )

    @property
    def force(self):
        filled, named = groups_of(self.read.statements)
        filled.update(self.resolver.undecided(named))
        self.resolver.use(filled, frozenset([address("172.17.0.1")]), [self.local_pod])
        self.resolver.find_dns(named)
        table = EndpointTable([CLIENT, SIBLING, STRANGER], HOST)
        policy = Policy(self.read.statements, table, "default")
        return InForce(policy, table, private=(ip_network("169.254.0.0/16"),), peers=self.resolver.resolve())

    def connects(self, ip, port=80, behind=None):
        final = behind and Destination(address(behind[0]), (6, behind[1]))
        return decide(
            self.force.policy.connections(CLIENT), Flow(Destination(address(ip), (6, port)), final)
        ).allowed

    def opens(self, name, ip):
        force, wire = self.force, names.from_text(name)
        plan, view = Plan(force, caches=Caches(**BOUNDS)), force.policy.view(CLIENT)
        return bool(plan.observe(view, view.grants(wire), wire, (address(ip),), 30, 0.0))

    def restricted(self):
        return [
            endpoint for endpoint in self.force.endpoints.endpoints if self.force.policy.restricts(endpoint)
        ]


NEVER = [
    "127.0.0.1",
    "::1",
    "169.254.169.254",
    "fe80::1",
    "fd00:ec2::254",
    "168.63.129.16",
    "100.100.100.200",
    "64:ff9b::a9fe:a9fe",
    "192.168.0.1",
    "8.8.1.1",
    "172.17.0.1",
]


@pytest.mark.parametrize(
    "policy", [(NAMES,), ("allow: [{name: a.example, cidrs: [0.0.0.0/0, '::/0']}]", "EgressPolicy")]
)
def test_a_name_opens_private_addresses_but_not_the_cluster_nodes_or_metadata(policy):
    world, opened = World(*policy), ["8.8.8.8", "10.1.0.1", "192.168.0.2", "fd12::1"]
    assert [
        ip for ip in (*opened, *NEVER, "10.244.1.9", "10.96.0.7") if world.opens("a.example", ip)
    ] == opened


@pytest.mark.parametrize("name", ["db", "db.shop.svc", "*.shop.svc", "db.shop.svc.cluster.local"])
def test_a_service_is_allowed_by_its_name(name):
    world, opened = World(f"allow: ['{name}:80']", "EgressPolicy"), ["10.96.0.7", "10.244.1.9"]
    assert [ip for ip in (*opened, *NEVER) if world.opens("db.shop.svc.cluster.local", ip)] == opened


def test_peers_follow_pods_also_when_two_claim_one_address():
    world = World(TO_DB)
    assert not world.connects("10.244.2.2")
    for name in ("old", "new"):
        world.pod(f"shop/{name}", "10.244.2.2", {"app": "db"})
    world.pod("shop/old", "10.244.2.2", {"app": "db"}, "Succeeded")
    assert world.connects("10.244.2.2")
    world.pod("shop/new", "10.244.2.2", {"app": "web"})
    world.pod("other/db", "10.244.2.3", {"app": "db"})
    world.pod("shop/host", "10.244.2.4", {"app": "db"}, hostNetwork=True)
    assert not any(world.connects(f"10.244.2.{last}") for last in (2, 3, 4))


def test_a_service_cannot_map_an_allowed_port_to_another():
    world = World(TO_DB)
    world.pod("shop/db", "10.244.2.2", {"app": "db"})
    assert world.connects("10.96.0.7", 8080, behind=("10.244.2.2", 80))
    assert not world.connects("10.96.0.7", 80, behind=("10.244.2.2", 22))


def test_labels_of_a_namespace_come_from_the_namespace_alone():
    world = World("egress: [{toEndpoints: [{matchLabels: {io.cilium.k8s.namespace.labels.team: a}}]}]")
    world.pod("other/db", "10.244.2.2", {"io.cilium.k8s.namespace.labels.team": "a"})
    assert not world.connects("10.244.2.2")
    world.tell("namespaces", "other", {"team": "a"})
    assert world.connects("10.244.2.2")


@pytest.mark.parametrize(("local_pod", "watched"), [("10.244.1.5", False), ("10.9.1.5", True)])
def test_the_world_needs_all_pods_only_where_they_are_outside_the_pod_networks(local_pod, watched):
    world = World("egress: [{toEntities: [world]}]", local_pod=local_pod)
    world.pod("other/db", "10.9.2.2", {})
    assert world.connects("10.9.2.2") is not watched
    assert (world.cluster.pods in world.resolver.watches()) is watched


@pytest.mark.parametrize(
    ("peers", "allowed"),
    [
        ("toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: kube-system}}]", True),
        ("toServices: [{k8sService: {serviceName: kube-dns}}]", True),
        ("toEndpoints: [{}]", False),
        ("toCIDR: [0.0.0.0/0]", False),
    ],
)
def test_a_rule_without_ports_allows_queries_if_it_has_the_dns_server(peers, allowed):
    view = World(f"egress: [{{{peers}}}]").force.policy.view(CLIENT)
    assert view.verdict(names.from_text("a.example")).allowed is allowed


@pytest.mark.parametrize(("label", "watched"), [("k8s-app: kube-dns", False), ("app: coredns", True)])
def test_dns_pods_are_watched_for_a_label_that_their_service_does_not_tell(label, watched):
    peers = f"toEndpoints: [{{matchLabels: {{io.kubernetes.pod.namespace: kube-system, {label}}}}}]"
    ports = "toPorts: [{ports: [{port: '53'}], rules: {dns: [{matchPattern: '*'}]}}]"
    world = World(f"egress: [{{{peers}, {ports}}}]")
    world.pod("kube-system/dns", "10.244.2.2", {"k8s-app": "kube-dns", "app": "coredns"})
    assert world.force.policy.view(CLIENT).verdict(names.from_text("a.example")).allowed
    assert (world.cluster.pods in world.resolver.watches()) is watched


@pytest.mark.parametrize(
    ("direction", "told"),
    [("ingress", "restricts no pod"), ("egress", "allows nothing"), ("egressDeny", "denies everything")],
)
def test_the_event_tells_what_an_error_leads_to(direction, told):
    assert told in World(f"odd: 1, {direction}: [{{}}]").read.consequence


BROKEN = {
    "egres": ("egres: [{toEntities: [world]}]",),
    "unknown key": ("egress: [{toEntities: [world], toPort: []}]",),
    "remove `set`": ("allow: [8.8.8.8, {name: a.example, set: '4#inet#filter#admins'}]", "EgressPolicy"),
    "ports for names": (
        f"allow: {[f'a.example:{port}-{port + 255}' for port in range(1, 9)]}",
        "EgressPolicy",
    ),
    "pairs": (f"egress: [{{toEndpoints: {[{'matchLabels': {'app': f'a{n}'}} for n in range(1001)]}}}]",),
    "required": ("egress: [{toServices: [{k8sService: {}}]}]",),
}


@pytest.mark.parametrize("error", BROKEN)
def test_a_new_policy_with_an_error_closes_its_own_pods_and_no_others(error):
    world = World(*BROKEN[error])
    assert error in str(world.read.errors[0])
    assert (world.restricted(), world.connects("8.8.8.8")) == ([CLIENT], False)


def test_an_unreadable_selector_closes_its_namespace_but_never_the_node():
    assert World(f"endpointSelector: 5, {NAMES}").restricted() == [CLIENT, SIBLING]
    for selector in (
        "endpointSelector: {matchLabels: {'reserved:host': ''}}",
        "endpointSelector: null, nodeSelector: {}",
    ):
        assert World(f"{selector}, {NAMES}", "CiliumClusterwideNetworkPolicy").restricted() == []


def test_the_last_good_version_outlives_errors_and_a_restart():
    world = World(TO_DB)
    world.pod("shop/db", "10.244.2.2", {"app": "db"})
    for broken in ("egress: 1", "egress: 2"):
        world.write(broken)
        assert world.connects("10.244.2.2")
    stored = snapshot.dump(
        Contribution((CLIENT,), world.read.statements, peers=world.force.peers), [world.read], LocalPods()
    )
    restored = snapshot.load(stored, Policies(Groups(), "cluster.local"), LocalPods())
    assert restored.endpoints[0].links == CLIENT.links
    assert restored.policies[0].opened[0].peers.has(address("10.244.2.2"), local=False)


def test_names_of_the_search_list_are_told_from_real_ones():
    search = SearchList(World(NAMES).cluster, "search corp.example")
    noise = [
        f"a.example.{domain}"
        for domain in ("shop.svc.cluster.local", "svc.cluster.local", "cluster.local", "corp.example")
    ]
    real = [
        "a.example",
        "db.shop.svc.cluster.local",
        "db-0.db.shop.svc.cluster.local",
        "git.dev.corp.example",
    ]
    asked = set(map(names.from_text, noise + real))
    assert [name for name in noise + real if search.made(names.from_text(name), asked)] == noise
