"""`dns.strict` and `dns.budget` for pods, which have ways of their own to a DNS server."""

from dataclasses import replace

import pytest
from helpers.pods.cluster_world import CLIENT, World

from dnsproxy.kubernetes.agent import objects
from dnsproxy.rules.destinations import destination, goes_direct
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.wire.addresses import from_text as packed
from dnsproxy.wire.names import from_text as wire_name

CLUSTER_DNS, OTHER = packed("10.96.0.10"), packed("8.8.8.8")
PORT_53 = "egress: [{toPorts: [{ports: [{port: '53'}]}]}]"
TUNNEL, SERVICE = wire_name("a.tunnel.test"), wire_name("db.shop.svc.cluster.local")


def force_of(world, **limits):
    force = world.force
    force.policy.limit_queries(QueryLimits(**limits, cluster_domains=frozenset([wire_name("cluster.local")])))
    return replace(force, dns=DnsSettings(pods_follow_policy=True), dns_servers=frozenset([CLUSTER_DNS]))


@pytest.mark.parametrize("limits", [{"strict": True}, {"budget": 512}])
def test_a_limited_pod_without_names_cannot_choose_its_server(limits):
    assert goes_direct(force_of(World(PORT_53)), CLIENT, OTHER)
    force = force_of(World(PORT_53), **limits)
    assert not goes_direct(force, CLIENT, OTHER)
    found = destination(force, CLIENT, OTHER, "UDP")
    assert (found.server, found.opened, found.view.limits is not None) == (b"", False, True)


@pytest.mark.parametrize(("namespace", "is_exempt"), [("kube-system", True), ("shop", False)])
def test_the_clusters_dns_pods_still_reach_their_servers(namespace, is_exempt):
    force = force_of(World(PORT_53, "CiliumClusterwideNetworkPolicy"), strict=True)
    pod = replace(CLIENT, namespace=namespace, labels={**CLIENT.labels, "k8s-app": "kube-dns"})
    assert force.policy.restricts(pod)
    assert goes_direct(force, pod, OTHER) == is_exempt


def test_strict_narrows_an_open_port_53_of_the_clusters_dns():
    view = destination(force_of(World(PORT_53), strict=True), CLIENT, CLUSTER_DNS, "UDP").view
    assert (view.verdict(SERVICE).allowed, view.verdict(TUNNEL).allowed) == (True, False)


def test_a_limited_pod_keeps_a_server_that_is_opened_by_its_address():
    force = force_of(World('allow: ["8.8.8.8:53"]', "EgressPolicy"), strict=True)
    found = destination(force, CLIENT, OTHER, "UDP")
    assert (found.server, found.opened, found.view.verdict(TUNNEL).allowed) == (OTHER, True, True)


def test_an_audited_pod_keeps_its_server():
    force = force_of(World("mode: audit, allow: []", "EgressPolicy"), strict=True)
    assert goes_direct(force, CLIENT, OTHER)


@pytest.mark.parametrize(
    ("annotations", "limits"),
    [
        ({"dnsproxy/dns-strict": "yes"}, QueryLimits(strict=True)),
        ({"dnsproxy/dns-budget": "64k"}, QueryLimits(budget=512)),
        ({"dnsproxy/dns-budget": "1000", "dnsproxy/typo": ""}, QueryLimits(budget=1000)),
    ],
)
def test_a_policy_that_cannot_be_read_still_limits_its_pods(annotations, limits):
    world = World(PORT_53)
    metadata = {"name": "broken", "namespace": "shop", "uid": "2", "annotations": annotations}
    spec = {"endpointSelector": {}, "egress": []}
    document = {
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": metadata,
        "spec": spec,
    }
    world.read = world.policies.put(objects.policy(document))
    assert world.read.errors
    assert world.force.policy.view(CLIENT).limits == limits
