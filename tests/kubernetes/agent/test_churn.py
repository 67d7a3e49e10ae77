"""Pods come and go all the time. Such a change must cost only what it changes."""

from dataclasses import replace
from ipaddress import ip_network
from types import SimpleNamespace

import dns.message
import pytest
from helpers.engine import exchange_world
from helpers.pods.cluster_world import CLIENT, World

from dnsproxy.cache.answers import Answers
from dnsproxy.firewall import assembly
from dnsproxy.firewall.settings import Settings
from dnsproxy.rules.groups import Group
from dnsproxy.sources.rulebook import ProxyEnforcer
from dnsproxy.wire.addresses import from_text

SETTINGS = Settings(inside=("cni0",))
RULES = "egress: [{toEndpoints: [{matchLabels: {app: db}}]}, {toCIDRSet: [{cidrGroupRef: partners}]}]"


def with_other_peers(force):
    return replace(force, peers={Group("db", "db"): frozenset([from_text("10.244.2.2")])})


@pytest.mark.parametrize(
    ("change", "stays"),
    [
        (with_other_peers, True),
        (lambda force: force.with_host_addresses([from_text("fe80::7")]), True),  # the veth of a new pod
        (lambda force: force.with_host_addresses([from_text("10.0.0.7")]), False),
    ],
)
def test_ready_replies_outlive_the_changes_of_other_pods(change, stays):
    world = exchange_world.World(answers=Answers(10))
    enforcer = ProxyEnforcer(world.exchange, SimpleNamespace(enforce=world.plan.enforce))
    enforcer.apply(world.force)
    query = dns.message.make_query("www.example.com", "A").to_wire()
    world.ask("www.example.com")
    world.answer(exchange_world.WWW)
    world.acknowledge()
    world.ask("www.example.com", now=100.2)
    enforcer.apply(change(world.force))
    world.ask("other.test", now=100.3)  # any query finds the client's endpoint again
    replies, _, _ = world.exchange.ready([(query, exchange_world.CI, "peer")], 100.4)
    assert bool(replies) is stays


@pytest.mark.parametrize("networks", [1, 2_000])
def test_the_firewall_for_other_peers_is_the_one_that_is_made_anew(networks):
    world = World(RULES)
    force = world.force
    former = assembly.wanted(force, SETTINGS)
    world.pod("shop/db", "10.244.2.2", {"app": "db"})
    listed = [str(ip_network((0x08000000 + 2 * number, 32))) for number in range(networks)]
    world.tell("cidr_groups", "partners", spec={"externalCIDRs": listed})
    force = replace(force, peers=world.force.peers)
    assert assembly.wanted(force, SETTINGS, former) == assembly.wanted(force, SETTINGS) != former


def test_an_endpoint_that_was_closed_meanwhile_stays_closed():
    world = World(RULES)
    force = world.force
    former = assembly.wanted(force, SETTINGS)
    closed = former.shares[CLIENT].closed("refused")
    former = replace(former, shares={**former.shares, CLIENT: closed})
    assert assembly.wanted(force, SETTINGS, former).chains[closed.name] == closed.chain
