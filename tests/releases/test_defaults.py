"""A released class that gains an argument gives the released results to a program that omits it."""

import pytest
from helpers.engine.core import BOUNDS
from helpers.pods.cluster_world import CLIENT, World

from dnsproxy.cache.caches import Caches
from dnsproxy.namemanager.plan import Plan
from dnsproxy.sources.kubernetes.peers import Groups, Resolver
from dnsproxy.sources.kubernetes.policies import Policies
from dnsproxy.wire import addresses, names

NODE, CLUSTER_IP = "192.168.0.1", "10.96.0.7"


@pytest.fixture
def world():
    """A cluster whose policy is read with `Groups()`, as a program for 0.2.0 calls it."""
    world, groups = World("egress: []"), Groups()
    world.resolver, world.policies = Resolver(world.cluster, groups), Policies(groups, "cluster.local")
    world.write("allow: [a.example, db]", "EgressPolicy")
    return world


def test_a_lookup_puts_no_address_of_a_node_into_a_set(world):
    force, name = world.force, names.from_text("a.example")
    plan, view = Plan(force, caches=Caches(**BOUNDS)), force.policy.view(CLIENT)

    def opens(address):
        return bool(plan.observe(view, view.grants(name), name, (addresses.from_text(address),), 30, 0.0))

    assert (opens("192.168.0.2"), opens(NODE)) == (True, False)


def test_an_allowed_service_may_lead_to_a_node(world):
    assert world.connects(CLUSTER_IP, 8080, behind=(NODE, 80), after="db.shop.svc.cluster.local")
