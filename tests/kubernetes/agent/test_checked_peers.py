"""Checks of the server name where the peers are Services and pods."""

from helpers.pods.cluster_world import CLIENT, World

from dnsproxy.kubernetes.agent.policies import Policies
from dnsproxy.rules import checks
from dnsproxy.rules.compiled import Destination, Flow
from dnsproxy.rules.ports import Check
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text

DB, POD = "10.96.0.7", "10.244.1.9"


def passing(world, target, behind, *shown):
    """Return those of some names that a connection may show."""
    original, final = (
        place and Destination(from_text(place[0]), (6, place[1])) for place in (target, behind)
    )
    policy, flow = world.force.policy, Flow(original, final)

    def passes(name):
        judgement = checks.judge(policy, CLIENT, flow, Check.TLS, names.from_text(name), lambda *_: ())
        return judgement.outcome is checks.Outcome.ALLOWED

    return list(filter(passes, shown))


def test_a_checked_service_may_be_called_by_each_of_its_names():
    world = World("allow: ['db:8080/TLS']", "EgressPolicy")
    world.backends("shop/db", POD)
    own = ["db", "db.shop", "db.shop.svc", "db.shop.svc.cluster.local", "db-0.db.shop.svc.cluster.local"]
    assert passing(world, (DB, 8080), (POD, 80), *own, "web", "example.com") == own
    assert passing(world, (POD, 80), None, "db", "web") == ["db"]
    assert passing(world, (DB, 8081), (POD, 81), "db") == []


def test_the_annotation_leaves_services_alone():
    world = World("allow: []", "EgressPolicy")
    world.write("allow: ['kubernetes.default.svc:443']", "EgressPolicy", {"dnsproxy/check-names": "true"})
    world.api_servers("192.168.0.9")
    assert passing(world, ("10.96.0.1", 443), ("192.168.0.9", 6443), "any.test") == ["any.test"]


def test_server_names_hold_for_pods_and_named_ports():
    rules = """egress: [{toEndpoints: [{matchLabels: {app: db}}],
        toPorts: [{ports: [{port: "443"}, {port: web}], serverNames: [a.test]}]}]"""
    world = World(rules)
    world.pod("shop/db", POD, {"app": "db"}, containers=[{"ports": [{"name": "web", "containerPort": 8443}]}])
    assert not world.connects(POD, 443)
    world.policies = Policies(world.policies._groups, "cluster.local", server_names=True)
    world.write(rules)
    allowed = [passing(world, (POD, port), None, "a.test", "b.test") for port in (443, 8443, 80)]
    assert allowed == [["a.test"], ["a.test"], []]
