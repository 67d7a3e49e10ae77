"""What a Service in `allow` or `toServices` opens, judged without traffic."""

import json
from dataclasses import replace

import pytest
from helpers.engine.core import BOUNDS
from helpers.pods.cluster_world import CLIENT, World

from dnsproxy.cache.caches import Caches
from dnsproxy.kubernetes.agent import snapshot
from dnsproxy.kubernetes.agent.node import LocalPods
from dnsproxy.kubernetes.agent.peers import Groups
from dnsproxy.kubernetes.agent.policies import Policies
from dnsproxy.namemanager.plan import Plan
from dnsproxy.rules.compiled import Destination, opens_some_port
from dnsproxy.rules.destinations import destination
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.sources.source import Contribution
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text

DB, POD, OTHER_POD = "10.96.0.7", "10.244.1.9", "10.244.1.10"
NAME = "db.shop.svc.cluster.local"
FORBIDDEN = [
    "127.0.0.1", "::1", "169.254.169.254", "fe80::1", "fd00:ec2::254", "100.100.100.200",
    "64:ff9b::a9fe:a9fe", "192.168.0.1", "8.8.1.1", "172.17.0.1",
]  # fmt: skip


def allowing(*entries):
    return World(f"allow: {list(entries)}", "EgressPolicy")


def to_services(entry):
    return World(f"egress: [{{toServices: [{entry}]}}]")


@pytest.mark.parametrize("name", ["db", "db.shop.svc", NAME, "*.shop.svc", "d*.*.svc", "**.svc"])
def test_a_service_is_open_by_its_port_without_a_lookup(name):
    world = allowing(f"{name}:8080")
    world.backends("shop/db", POD)
    assert world.connects(DB, 8080, behind=(POD, 80))
    assert world.connects(DB, 8080, behind=(OTHER_POD, 80)), "kube-proxy may learn of a backend first"
    assert world.connects(POD, 80)
    assert not world.connects(DB, 8081, behind=(POD, 81))
    assert not any(world.connects(*target) for target in ((POD, 81), (POD, 8080), (OTHER_POD, 80)))


def test_the_port_of_the_backends_is_not_that_of_the_service():
    world = allowing("db:80")
    world.backends("shop/db", POD)
    assert not world.connects(DB, 8080, behind=(POD, 80))


@pytest.mark.parametrize("name", ["web", "db.other.svc", "*.other.svc", "**.db.shop.svc"])
def test_other_names_do_not_open_its_cluster_ip(name):
    assert not allowing(name).connects(DB, 8080, behind=(POD, 80), after=NAME)


def test_the_only_port_of_a_service_needs_no_name():
    world = allowing("db:5432")
    world.tell("services", "shop/db", spec={"ports": [{"protocol": "TCP", "port": 5432, "targetPort": 1}]})
    labels, endpoints = {"kubernetes.io/service-name": "db"}, [{"addresses": [POD]}]
    world.tell("backends", "shop/db-1", labels, endpoints=endpoints, ports=[{"name": "", "port": 1}])
    assert (world.connects(POD, 1), world.connects(POD, 2)) == (True, False)


@pytest.mark.parametrize("backend", [POD, "10.5.0.1"])
def test_an_address_closes_when_it_leaves_a_headless_service(backend):
    world = allowing("db:443")
    world.service("shop/db", "None", ports=())
    world.backends("shop/db", backend, ports=())
    assert (world.connects(backend, 443), world.connects(backend, 80)) == (True, False)
    force, name = world.force, names.from_text(NAME)
    plan, view = Plan(force, caches=Caches(**BOUNDS)), force.policy.view(CLIENT)
    assert plan.observe(view, view.grants(name), name, (from_text(backend),), 30, 0.0) == ()
    assert plan.permits(view.grants(name), from_text(backend)), "it would be stripped from the answer"
    world.backends("shop/db")
    assert not world.connects(backend, 443)
    assert list(plan.grants_of(CLIENT.key, from_text(backend))) == []


def test_the_members_of_a_service_resolve_with_it():
    world = allowing("db")
    assert all(world.resolves(f"{member}.{NAME}") for member in ("db-0", "_sql._tcp"))
    assert not world.resolves("db-0.web.shop.svc.cluster.local")


@pytest.mark.parametrize(
    ("name", "opened"),
    [
        ("one.db.shop.svc", [POD]),
        ("10-244-1-10.db.shop.svc", [OTHER_POD]),
        ("*.db.shop.svc", [POD, OTHER_POD]),
    ],
)
def test_the_name_of_a_member_opens_that_member(name, opened):
    world = allowing(f"{name}:80")
    world.service("shop/db", "None")
    world.backends("shop/db", OTHER_POD, one=POD)
    assert [ip for ip in (POD, OTHER_POD) if world.connects(ip)] == opened


def test_an_external_name_opens_what_it_leads_to():
    world = allowing("alias:8080", "outside:8080", "loop")
    for name, target in (("alias", NAME), ("outside", "a.example"), ("loop", "loop.shop.svc.cluster.local")):
        world.service(f"shop/{name}", type="ExternalName", externalName=target)
    assert world.connects(DB, 8080, behind=(POD, 80))
    tried = "8.8.8.8", "10.5.0.1", POD, *FORBIDDEN
    assert [ip for ip in tried if world.connects(ip, 8080, after="outside.shop.svc.cluster.local")] == [
        *tried[:2]
    ]


@pytest.mark.parametrize("cluster_ip", [DB, "None"])
@pytest.mark.parametrize(
    "make", [lambda: allowing("db"), lambda: to_services("{k8sService: {serviceName: db}}")]
)
def test_backends_that_a_tenant_writes_open_no_node_and_no_metadata(make, cluster_ip):
    world = make()
    world.api_servers("192.168.0.1")
    world.service("shop/db", cluster_ip)
    world.backends("shop/db", POD, *FORBIDDEN)
    assert [ip for ip in (POD, *FORBIDDEN) if world.connects(ip) or world.connects(DB, 8080, (ip, 80))] == [
        POD
    ]


@pytest.mark.parametrize(
    ("rules", "kind", "directly"),
    [
        ("allow: [db]", "EgressPolicy", False),
        ("egress: [{toServices: [{k8sService: {serviceName: db}}]}]", "CiliumNetworkPolicy", True),
    ],
)
def test_an_upgrade_keeps_a_service_of_host_network_pods_open(rules, kind, directly):
    world, node, metadata = World(rules, kind, node_backends="allow"), "192.168.0.1", "169.254.169.254"
    world.backends("shop/db", node, metadata)
    assert [ip for ip in (node, metadata) if world.connects(DB, 8080, (ip, 80))] == [node]
    assert (world.connects(node), world.connects(metadata)) == (directly, False)


@pytest.mark.parametrize(("settings", "is_open"), [({}, False), ({"node_backends": "allow"}, True)])
def test_the_proxy_takes_a_node_backend_for_open_only_if_the_firewall_does(settings, is_open):
    peers, node = "toServices: [{k8sService: {serviceName: db}}]", "192.168.0.1"
    dns = "toPorts: [{ports: [{port: '53'}], rules: {dns: [{matchName: a.test}]}}]"
    world = World(f"egress: [{{{peers}}}, {{{peers}, {dns}}}]", **settings)
    world.backends("shop/db", POD, node)
    force = replace(world.force, dns=DnsSettings(any_server=True))
    for ip, expected in (POD, True), (node, is_open):
        stays_in_answers = opens_some_port(force.policy.connections(CLIENT), from_text(ip), local=ip == node)
        gets_queries = destination(force, CLIENT, from_text(ip), "UDP").server == from_text(ip)
        assert (world.connects(ip), stays_in_answers, gets_queries) == (expected,) * 3


def test_an_upgrade_opens_no_node_by_a_name_or_as_a_headless_member():
    world = World("allow: [db, a.test]", "EgressPolicy", node_backends="allow")
    world.service("shop/db", "None")
    world.backends("shop/db", POD, "192.168.0.1")
    for name in "a.test", "db.shop.svc.cluster.local":
        assert [ip for ip in (POD, "192.168.0.1") if world.connects(ip, after=name)] == [POD]


def test_why_knows_a_backend_that_is_no_watched_pod():
    world = allowing("db")
    world.backends("shop/db", "fd00::1", "192.168.0.1")
    found = world.resolver.backends(Destination(from_text(DB), (6, 8081)))
    assert list(found) == [Destination(from_text("192.168.0.1"), (6, 81))]


def test_a_denial_of_a_service_has_all_its_backends():
    world = World(
        "egress: [{toEntities: [all]}], egressDeny: [{toServices: [{k8sService: {serviceName: db}}]}]"
    )
    world.backends("shop/db", "192.168.0.1")
    assert (world.connects("192.168.0.1"), world.connects("8.8.1.1")) == (False, True)


@pytest.mark.parametrize(
    "make",
    [
        lambda: allowing("kubernetes.default.svc:443"),
        lambda: allowing("*.default.svc:443"),
        lambda: to_services("{k8sService: {serviceName: kubernetes, namespace: default}}"),
        lambda: to_services("{k8sService: {serviceName: kubernetes}}"),
        lambda: to_services("{k8sServiceSelector: {selector: {matchLabels: {component: apiserver}}}}"),
    ],
)
def test_the_api_server_may_be_a_node(make):
    world = make()
    world.api_servers("192.168.0.1")
    world.backends("default/kubernetes", "8.8.1.1", ports=[6443])
    assert world.connects("10.96.0.1", 443, behind=("192.168.0.1", 6443))
    assert not world.connects("8.8.1.1", 6443)


def test_the_api_server_alone_needs_no_watch_of_all_backends():
    world = allowing("kubernetes.default.svc:443")
    world.api_servers("192.168.0.1")
    assert (world.connects("192.168.0.1", 6443), world.connects("192.168.0.1", 22)) == (True, False)
    assert world.cluster.backends not in world.resolver.watches()


def test_a_policy_may_list_more_services_than_it_may_have_selectors():
    world = allowing(*(f"s{number}:443" for number in range(1500)), "db:8080")
    assert not world.read.errors
    assert (world.connects(DB, 8080, (POD, 80)), world.connects(DB, 443, (POD, 80))) == (True, False)


def test_a_snapshot_without_the_members_of_services_still_opens_them_by_lookup():
    world = allowing("db:8080")
    contribution = Contribution((CLIENT,), world.read.statements, peers=world.force.peers)
    whole = json.loads(snapshot.dump(contribution, [world.read], LocalPods()))
    older = {group.name for group in contribution.peers if "the Service" not in group.text}
    of_0_2_0 = whole | {"peers": {name: whole["peers"][name] for name in older}}
    for stored, without_lookup in ((whole, True), (of_0_2_0, False)):
        _, (policy,) = snapshot.restore(json.dumps(stored), Policies(Groups(), "cluster.local"), LocalPods())
        world.restored = policy
        assert world.connects(DB, 8080, (POD, 80), after=NAME)
        assert world.connects(DB, 8080, (POD, 80)) is without_lookup


@pytest.mark.parametrize(
    ("used", "proposed"),
    [
        ((DB, 8080), (NAME, 8080)),
        ((POD, 80), (NAME, 8080)),
        ((OTHER_POD, 5432), ("members.shop.svc.cluster.local", 5432)),
        (("192.168.0.1", 6443), ("kubernetes.default.svc.cluster.local", 443)),
        ((POD, 22), ("10-244-1-9.pod.cluster.local", 22)),
        (("8.8.1.1", 80), None),  # a node, which no Service opens
        (("10.96.0.9", 8080), None),  # a Service of hostNetwork pods, which only its address opens
        (("10.96.0.1", 443), ("kubernetes.default.svc.cluster.local", 443)),
        (("8.8.8.8", 80), None),  # anybody can make it the backend of a Service without a selector
    ],
)
def test_a_connection_without_a_lookup_is_named_after_its_service(used, proposed):
    world = allowing()
    world.api_servers("192.168.0.1")
    world.service("shop/db", DB, selector={"app": "db"})
    world.backends("shop/db", POD, "8.8.1.1")
    world.service("shop/members", "None", selector={"app": "member"})
    world.backends("shop/members", OTHER_POD)
    world.service("shop/exporter", "10.96.0.9", selector={"app": "exporter"})
    world.backends("shop/exporter", "192.168.0.1")
    world.tell("service_networks", "kubernetes", spec={"cidrs": ["10.96.0.0/16"]})
    world.service("other/manual", "10.96.0.8")
    world.backends("other/manual", "8.8.8.8")
    assert world.force
    found = world.resolver.name_of(Destination(from_text(used[0]), (6, used[1])))
    assert (found and (names.to_text(found[0]).removesuffix("."), found[1].port[1])) == proposed


@pytest.mark.parametrize("listed", [[], ["kubernetes.default.svc:443"]])
def test_among_many_services_the_api_server_is_open_only_if_it_is_listed(listed):
    world = allowing(*(f"s{number}:443" for number in range(40)), *listed)
    world.api_servers("192.168.0.1")
    assert world.connects("192.168.0.1", 6443) is bool(listed)


def test_among_many_services_one_with_a_check_stays_checked():
    world = allowing(*(f"s{number}:8080/tcp" for number in range(40)), "db:8080/tls")
    (statement,) = world.read.statements
    assert f"{NAME}." in {name.text for access in statement.checked for name in access.server_names}


def test_only_a_service_lets_the_names_below_it_resolve():
    world = allowing("a.test", "one.db.shop.svc")
    for name in "a.test", f"one.{NAME}":
        assert (world.resolves(name), world.resolves(f"below.{name}")) == (True, False)


def test_a_loopback_address_does_not_stay_in_the_answer_for_a_service():
    force = allowing("db").force
    plan, view = Plan(force, caches=Caches(**BOUNDS)), force.policy.view(CLIENT)
    assert not plan.permits(view.grants(names.from_text(NAME)), from_text("127.0.0.1"))


def test_a_name_beside_a_service_opens_no_reserved_address():
    world = allowing("db", "a.test")
    assert [ip for ip in ("8.8.8.8", "100.64.0.1") if world.connects(ip, after="a.test")] == ["8.8.8.8"]
