"""What policies from the API server mean, judged without traffic."""

import pytest
from helpers.pods.cluster_world import CLIENT, SIBLING, World

from dnsproxy.kubernetes.agent import snapshot
from dnsproxy.kubernetes.agent.node import LocalPods
from dnsproxy.kubernetes.agent.peers import Groups
from dnsproxy.kubernetes.agent.policies import Policies
from dnsproxy.kubernetes.agent.reports import SearchList
from dnsproxy.sources.source import Contribution
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as address

NAMES = "egress: [{toFQDNs: [{matchPattern: '*'}]}]"
TO_DB = "egress: [{toEndpoints: [{matchLabels: {app: db}}], toPorts: [{ports: [{port: '80'}]}]}]"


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
    tried = *opened, *NEVER, "10.244.1.9", "10.96.0.7"
    assert [ip for ip in tried if world.connects(ip, after="a.example")] == opened


def test_a_name_opens_a_node_only_where_that_leads_to_a_pod():
    world = World(NAMES)
    assert world.connects("192.168.0.1", 443, behind=("10.244.1.9", 8443), after="a.example")
    for front in ("192.168.0.1", "8.8.8.8"):
        for backend in ("192.168.0.1", "8.8.1.1", "100.100.100.200"):
            assert not world.connects(front, 443, behind=(backend, 10250), after="a.example")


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


@pytest.mark.parametrize("local_pod", ["10.244.1.5", "10.9.1.5"])
@pytest.mark.parametrize("peers", ["toEntities: [world]", "toCIDR: [0.0.0.0/0]", "toCIDR: [10.9.0.0/16]"])
def test_the_world_has_no_pod_also_outside_the_pod_networks(peers, local_pod):
    world = World(f"egress: [{{{peers}}}]", local_pod=local_pod)
    assert world.connects("10.9.2.2")
    assert world.cluster.pods in world.resolver.watches()
    world.pod("other/db", "10.9.2.2", {})
    assert not world.connects("10.9.2.2")
    world.pod("other/db", "10.9.2.2", {}, "Succeeded")
    assert world.connects("10.9.2.2")


def test_a_pod_stays_out_of_the_world_when_its_node_goes():
    world = World("egress: [{toEntities: [world]}]")
    world.tell("nodes", "n2", spec={"podCIDRs": ["10.244.2.0/24"]})
    world.pod("other/db", "10.244.2.2", {})
    assert not world.connects("10.244.2.3")
    world.tell("nodes", "n2", spec={})
    assert (world.connects("10.244.2.2"), world.connects("10.244.2.3")) == (False, True)


@pytest.mark.parametrize(
    ("rules", "networks"),
    [
        (NAMES, []),
        ("egress: [{toCIDR: [8.8.0.0/16]}]", []),
        ("egress: [{toEntities: [world]}]", ["10.244.0.0/16"]),
    ],
)
def test_names_public_networks_and_listed_pod_networks_need_no_watch_of_all_pods(rules, networks):
    world = World(rules, networks=networks)
    assert not world.connects("10.244.1.9")
    assert world.cluster.pods not in world.resolver.watches()


@pytest.mark.parametrize(
    ("rules", "managed", "on_a_node"),
    [
        ("egress: [{toCIDR: [10.0.0.0/16, 192.168.0.0/16]}]", True, False),
        ("egress: [{toEntities: [world]}]", True, False),
        ("egress: [{toEntities: [cluster]}]", True, True),
        ("egress: [{toEntities: [all]}], egressDeny: [{toCIDR: [10.0.9.9/32, 192.168.0.1/32]}]", False, True),
    ],
)
def test_an_api_server_that_is_no_node_is_part_of_the_world(rules, managed, on_a_node):
    world = World(rules)
    world.api_servers("10.0.9.9", "192.168.0.1")
    for server, allowed in (("10.0.9.9", managed), ("192.168.0.1", on_a_node)):
        assert world.connects(server, 6443) is allowed
        assert world.connects("10.96.0.1", 443, behind=(server, 6443)) is allowed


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
    restored = snapshot.restore(stored, Policies(Groups(), "cluster.local"), LocalPods())[0]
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
