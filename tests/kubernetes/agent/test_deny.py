"""What `deny` means for a pod, judged without traffic."""

from dataclasses import replace

import pytest
from helpers.pods.cluster_world import CLIENT, World

from dnsproxy.rules.destinations import chooses_server
from dnsproxy.rules.snapshot import DnsSettings

DB, DB_POD, WEB, WEB_POD = "10.96.0.7", "10.244.1.9", "10.96.0.8", "10.244.1.10"


def shop(rules):
    world = World(rules, "EgressPolicy")
    world.service("shop/web", WEB)
    world.backends("shop/db", DB_POD)
    world.backends("shop/web", WEB_POD)
    return world


@pytest.mark.parametrize("allow", ['allow: ["*.shop.svc"], ', 'allow: ["*", 10.0.0.0/8], ', ""])
@pytest.mark.parametrize("name", ["db", "db.shop.svc", "d*.*.svc.cluster.local"])
def test_a_denied_service_is_closed_by_name_address_and_backend(allow, name):
    world = shop(f"{allow}deny: ['{name}']")
    assert not any(world.resolves(f"{member}db.shop.svc.cluster.local") for member in ("", "db-0."))
    assert not world.connects(DB, 8080, behind=(DB_POD, 80))
    assert not world.connects(DB_POD, 80)
    assert world.resolves("web.shop.svc.cluster.local")
    assert world.connects(WEB, 8080, behind=(WEB_POD, 80))


def exposed_shop(rules, kind):
    """The Service db has the node ports 30080 and 30081, a load balancer and an external IP."""
    world = World(rules, kind)
    ports = [
        {
            "name": f"TCP{port}",
            "protocol": "TCP",
            "port": 8000 + port,
            "targetPort": port,
            "nodePort": 30000 + port,
        }
        for port in (80, 81)
    ]
    spec = {"clusterIPs": [DB], "ports": ports, "externalIPs": ["198.51.100.8"]}
    balancers = [{"ip": "198.51.100.7"}, {"hostname": "balancer.example"}]
    world.tell("services", "shop/db", spec=spec, status={"loadBalancer": {"ingress": balancers}})
    world.backends("shop/db", DB_POD)
    return world


EVERYTHING_BUT_DB = (
    "egress: [{toEntities: [all]}], egressDeny: [{toServices: [{k8sService: {serviceName: db}}]%s}]"
)


@pytest.mark.parametrize(
    ("kind", "rules", "closed"),
    [
        ("EgressPolicy", "deny: [db]", {80, 81}),
        ("EgressPolicy", "deny: [web]", set()),
        ("CiliumNetworkPolicy", EVERYTHING_BUT_DB % "", {80, 81}),
        ("CiliumNetworkPolicy", EVERYTHING_BUT_DB % ', toPorts: [{ports: [{port: "80"}]}]', {80}),
        ("CiliumNetworkPolicy", EVERYTHING_BUT_DB % ', toPorts: [{ports: [{port: "8081"}]}]', {81}),
    ],
)
def test_a_denied_service_is_closed_where_other_machines_translate_it(kind, rules, closed):
    world = exposed_shop(rules, kind)
    assert world.connects("192.168.0.2", 30080), "it is no node yet"
    world.tell(
        "nodes", "n2", spec={}, status={"addresses": [{"type": "InternalIP", "address": "192.168.0.2"}]}
    )
    for address, offset in (("192.168.0.2", 30000), ("198.51.100.7", 8000), ("198.51.100.8", 8000)):
        assert {port for port in (80, 81, 82) if not world.connects(address, offset + port)} == closed


def test_an_external_ip_of_a_denied_service_does_not_close_the_backend_of_another():
    """Whoever writes a Service can claim any address, but kube-proxy translates a connection only once."""
    world = exposed_shop("deny: [db]", "EgressPolicy")
    assert world.connects(WEB, 8080, behind=("198.51.100.8", 8080))
    assert not world.connects("198.51.100.8", 8080)


@pytest.mark.parametrize("pattern", ["*", "**.cluster.local", "**.svc"])
def test_a_wide_pattern_closes_all_services(pattern):
    assert not shop(f"allow: [db], deny: ['{pattern}']").connects(DB, 8080, behind=(DB_POD, 80))


def test_a_pattern_outside_of_the_cluster_leaves_services_alone():
    assert shop("allow: [db], deny: ['**.example']").connects(DB, 8080, behind=(DB_POD, 80))


def test_a_denied_network_leaves_the_cluster_dns():
    world = shop("deny: [10.0.0.0/8]")
    assert world.resolves("www.example.com")
    assert not world.connects(DB, 8080, behind=(DB_POD, 80))
    assert world.connects("93.184.216.34")


@pytest.mark.parametrize(("entry", "chooses"), [("ads.example", False), ("192.0.2.0/24", True)])
def test_a_pod_with_a_denied_name_cannot_choose_its_dns_server(entry, chooses):
    force = replace(shop(f"deny: [{entry}]").force, dns=DnsSettings(pods_follow_policy=True))
    assert chooses_server(force, CLIENT) is chooses


def test_an_unreadable_deny_denies_everything():
    world = shop("deny: ['ads.example:443']")
    assert "write ads.example without a port" in world.read.errors[0].message
    assert world.read.consequence == "it denies everything to the pods that it selects"
