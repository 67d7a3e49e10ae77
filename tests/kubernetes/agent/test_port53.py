"""Which pods a rule for port 53 opens as DNS servers, in a policy without names."""

import pytest
from helpers.pods.cluster_world import CLIENT, World

from dnsproxy.config import KubernetesSection
from dnsproxy.kubernetes.agent import snapshot
from dnsproxy.kubernetes.agent.node import LocalPods
from dnsproxy.kubernetes.agent.peers import Groups
from dnsproxy.kubernetes.agent.policies import Policies
from dnsproxy.rules.resolvers import Via
from dnsproxy.sources.source import Contribution
from dnsproxy.wire import names

SERVER = "10.244.2.9"


@pytest.mark.parametrize(
    ("namespace", "labels", "is_usual"),
    [
        ("kube-system", {"k8s-app": "kube-dns"}, True),
        ("kube-system", {"k8s-app": "node-local-dns"}, True),
        ("kube-system", {}, True),
        ("kube-system", {"app": "gateway"}, False),
        ("kube-system", {"k8s-app": "gateway"}, False),
        ("dns", {"k8s-app": "kube-dns"}, False),
    ],
)
def test_only_the_usual_rule_for_the_clusters_dns_needs_no_addresses(namespace, labels, is_usual):
    selector = {"matchLabels": labels | {"io.kubernetes.pod.namespace": namespace}}
    world = World(f"egress: [{{toEndpoints: [{selector}], toPorts: [{{ports: [{{port: '53'}}]}}]}}]")
    world.pod(f"{namespace}/server", SERVER, labels)
    world.pod("shop/other", "10.244.2.10", labels)
    assert world.connects(SERVER, 53) != is_usual
    assert not world.connects(SERVER, 80)
    assert not world.connects("10.244.2.10", 53)


@pytest.mark.parametrize(("configured", "resolves"), [([], False), (["10.96.0.53"], True)])
def test_the_setting_dns_makes_pods_outside_kube_system_the_clusters_dns(configured, resolves):
    selector = {"matchLabels": {"io.kubernetes.pod.namespace": "dns", "app": "coredns"}}
    ports = "[{ports: [{port: '53'}], rules: {dns: [{matchName: a.example}]}}]"
    world = World(f"egress: [{{toEndpoints: [{selector}], toPorts: {ports}}}]", dns=configured)
    world.service("dns/coredns", "10.96.0.53", selector={"app": "coredns"})
    view = world.force.policy.view(CLIENT, server=Via.CLUSTER_DNS)
    assert view.verdict(names.from_text("a.example")).allowed == resolves
    assert not view.verdict(names.from_text("b.example")).allowed


def to_port(port, app="kube-dns", protocol="UDP"):
    selector = {"matchLabels": {"io.kubernetes.pod.namespace": "kube-system", "k8s-app": app}}
    return [{"toEndpoints": [selector], "toPorts": [{"ports": [{"port": str(port), "protocol": protocol}]}]}]


@pytest.mark.parametrize("target", [8053, "queries"])
@pytest.mark.parametrize(
    ("rules", "resolves"),
    [
        (f"egress: {to_port(8053)}", True),
        (f"egress: {to_port(9153)}", False),
        (f"egress: {to_port(8053, protocol='TCP')}", False),
        (f"egress: {to_port(8053, app='other')}", False),
        (f"egress: {to_port(53)}, egressDeny: {to_port(8053)}", False),
    ],
)
def test_the_port_behind_the_dns_service_counts(target, rules, resolves):
    world, labels = (
        World(rules, groups=Groups.configured(KubernetesSection())),
        {"k8s-app": "kube-dns"},
    )
    ports = (53, target), (9153, 9153)
    world.service(
        "kube-system/kube-dns", "10.96.0.10", ports=ports, protocols=["UDP"], labels=labels, selector=labels
    )
    container = {"ports": [{"name": "queries", "containerPort": 8053, "protocol": "UDP"}]}
    world.pod("kube-system/coredns", SERVER, labels, containers=[container])
    view = world.force.policy.view(CLIENT, server=Via.CLUSTER_DNS)
    assert view.verdict(names.from_text("a.example")).allowed == resolves

    contribution = Contribution((CLIENT,), world.read.statements, peers=world.force.peers)
    stored = snapshot.dump(contribution, [world.read], LocalPods())
    policies = Policies(Groups.configured(KubernetesSection()), "cluster.local")
    _, (world.restored,) = snapshot.restore(stored, policies, LocalPods())
    view = world.force.policy.view(CLIENT, server=Via.CLUSTER_DNS)
    assert view.verdict(names.from_text("a.example")).allowed == resolves, "after a restart without the API"
