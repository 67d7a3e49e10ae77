"""Queries that keep their server, and the rules for each server."""

from dataclasses import replace

import dns.message
import pytest
from helpers.engine.exchange_world import World
from helpers.router.home import BLUE, ENDPOINTS, RED, cilium, dns_rule, native, outcome

from dnsproxy.cache.answers import Answers
from dnsproxy.proxy.upstream import named
from dnsproxy.rules.destinations import named_servers, passes
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.rules.units import source_prefixes
from dnsproxy.wire.addresses import from_text as packed

APP, GUEST, UPSTREAM, CLUSTER = "10.10.0.11", "10.10.0.12", "198.51.100.1", "10.96.0.10"
KUBE_DNS = [{"matchLabels": {"k8s-app": "kube-dns"}}]
PUBLIC = "93.184.216.34"


class Named(World):
    def __init__(self, policy, **settings):
        super().__init__(1, ENDPOINTS + policy, answers=Answers(100))
        self.enforce(replace(self.force, dns=DnsSettings(**settings)))
        self.flights.named.connect, self.flights.named.disconnect = self.connect, self.servers.remove

    def connect(self, server):
        server.udp = [self.channel(server, stream=False)]
        self.servers.append(server)

    def goes_to(self, name, server=None, source=APP, now=100.0):
        """The server that gets a query, or else the reply."""
        wire, before = dns.message.make_query(name, "A").to_wire(), len(self.log)
        asked = packed(server) if server else b""
        self.act(
            self.exchange.query(wire, packed(source), self.client, None, now, stream=False, server=asked)
        )
        return self.log[-1][0].server.address if self.log[before:] else outcome(self.replies()[-1])


@pytest.mark.parametrize("other", [dns_rule(RED, names=None), dns_rule(toEntities=["world"], names=None)])
def test_port_53_of_another_server_lifts_no_list_at_the_proxy_but_resolves_alone(other):
    assert Named(cilium("app", dns_rule(toEndpoints=KUBE_DNS), other)).goes_to("x.test") == "NXDOMAIN"
    assert Named(cilium("app", other)).goes_to("x.test") == UPSTREAM


def test_the_port_of_a_dns_pod_stands_for_53():
    assert Named(cilium("app", dns_rule(toEndpoints=KUBE_DNS, port=5353))).goes_to("a.good.test") == UPSTREAM


@pytest.mark.parametrize("peers", [{"toEntities": ["world"]}, {"toCIDR": ["0.0.0.0/0", "::/0"]}])
def test_a_denial_of_port_53_to_the_world_closes_servers_and_not_the_proxy(peers):
    policy = cilium("app", dns_rule(RED), egressDeny=[dns_rule(names=None, **peers)])
    world = Named(policy, servers=frozenset({packed(BLUE)}))
    assert world.goes_to("a.good.test") == UPSTREAM
    assert world.goes_to("b.good.test", RED) == "NXDOMAIN"
    assert world.goes_to("c.good.test", BLUE) == UPSTREAM


def test_equal_questions_for_different_servers_share_no_flight():
    world = Named(cilium("app", dns_rule(RED, BLUE)))
    assert [world.goes_to("a.good.test", server) for server in (RED, BLUE, None)] == [RED, BLUE, UPSTREAM]


def test_pods_keep_the_dns_of_their_cluster_and_free_ones_any_server():
    world = Named(cilium("app", dns_rule(toEndpoints=KUBE_DNS)))
    world.enforce(replace(world.force, dns_servers=frozenset({packed(CLUSTER)})))
    assert world.goes_to("file.good.test", CLUSTER) == UPSTREAM
    pods = [replace(world.endpoint(name), managed=True) for name in ("app", "guest")]
    world.enforce(replace(world.force, endpoints=EndpointTable(pods, world.endpoints.host)))
    assert [passes(world.force, pod) for pod in pods] == [False, True]
    assert world.goes_to("a.good.test", CLUSTER) == CLUSTER
    assert world.goes_to("x.test", CLUSTER) == "NXDOMAIN"
    assert world.goes_to("a.good.test", RED) == UPSTREAM
    assert world.goes_to("x.test", RED, GUEST) == RED


def test_a_policy_cannot_name_the_proxy_or_its_loopback():
    world = Named(cilium("app", dns_rule("127.0.0.53", BLUE, RED)), listeners=frozenset({packed(BLUE)}))
    assert named_servers(world.force, world.endpoint("app")) == {packed(RED)}


def test_only_servers_of_the_operator_fill_shared_sets():
    policy = native("app", "own.test", {"name": "shared.test", "set": "common", "cnames": True}, f"{RED}:53")
    for listed, server in ((frozenset(), UPSTREAM), (frozenset({packed(RED)}), RED)):
        world = Named(policy, servers=listed)
        assert world.goes_to("own.test", RED) == RED
        alias = ("own.test.", 60, "IN", "CNAME", "shared.test.")
        world.answer([alias, ("shared.test.", 60, "IN", "A", PUBLIC)], server=1)
        assert len(world.wanted()) == (2 if listed else 1)
        assert world.goes_to("shared.test", RED) == server


def test_the_answer_of_a_server_that_is_named_no_more_opens_nothing():
    world = Named(cilium("app", dns_rule(RED)))
    world.goes_to("a.good.test", RED)
    world.swap(ENDPOINTS + cilium("app", dns_rule(BLUE)))
    world.answer([("a.good.test.", 60, "IN", "A", PUBLIC)], server=1)
    assert not world.replies()[-1].answer
    assert not world.wanted()


UNIT = """---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: job, labels: {app: job}}
spec: {units: [job.service]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: job}
spec: {endpointSelector: {matchLabels: {app: job}}, allow: ["job.test:443"]}
"""


@pytest.mark.parametrize("reloads", [False, True])
def test_the_answer_of_systemd_resolved_opens_addresses_for_a_unit(reloads):
    world = Named(UNIT, host_servers=frozenset({packed(UPSTREAM)}), upstream_mark=53)
    source = str(source_prefixes("default/job")[0].network_address)
    assert world.goes_to("job.test", "127.0.0.53", source) == "127.0.0.53", "the host may look it up too"
    if reloads:
        world.enforce(replace(world.force))
    world.answer([("job.test.", 60, "IN", "A", PUBLIC)], server=1)
    assert len(world.wanted()) == 1
    world.acknowledge()
    assert outcome(world.replies()[-1]) == PUBLIC


def test_an_endpoint_has_a_limited_number_of_servers_until_they_are_idle():
    world = Named(native("app", "*.test") + native("guest", "*.test"), any_server=True)
    servers = [f"192.0.2.{number}" for number in range(named.PER_ENDPOINT)]
    assert [world.goes_to("a.test", server) for server in servers] == servers
    assert world.goes_to("a.test", RED) == "SERVFAIL"
    assert world.goes_to("a.test", BLUE, GUEST) == BLUE
    world.tick(100 + named.IDLE)
    assert len(world.servers) == 1
    assert world.goes_to("a.test", RED, now=100 + named.IDLE) == RED


def test_a_forgotten_name_is_asked_again_at_its_server():
    world = Named(cilium("app", dns_rule(RED)))
    world.goes_to("a.good.test", RED)
    world.answer([("a.good.test.", 60, "IN", "A", PUBLIC)], server=1)
    world.acknowledge()
    assert world.goes_to("a.good.test", RED) == PUBLIC
    list(world.exchange.answers.forget(lambda name: name == b"\1a\4good\4test\0"))
    assert world.goes_to("a.good.test", RED) == RED
