from __future__ import annotations

from ipaddress import ip_network

import dns.message
import dns.rdatatype
from helpers.engine.fakes import until
from helpers.engine.resolver_world import HOUR, Resolver
from helpers.pods.fake_cluster import background

from dnsproxy.proxy.own_lookups.lookup import query
from dnsproxy.proxy.own_lookups.warmup import WarmUp, address_of, exact_names
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire import names

NAME = names.from_text("git.example")

DOCUMENTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [10.1.0.5]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow: ["git.example:443", "*.wild.example"]
  resolve: ["asked.example"]
"""


def table(*endpoints):
    return EndpointTable(endpoints, built_in_host())


def endpoint(name, *prefixes):
    return Endpoint("default", name, {}, tuple(map(ip_network, prefixes)))


def test_a_query_is_one_that_others_can_read():
    message = dns.message.from_wire(query(7, NAME, 28))
    assert message.id == 7
    assert message.question[0].name.to_text() == "git.example."
    assert message.question[0].rdtype == dns.rdatatype.AAAA
    assert message.payload == 1232
    assert message.flags == 0x0100


def test_only_exact_names_that_may_be_asked_and_connected_to_are_looked_up():
    endpoints, policy = load([("policy.yaml", DOCUMENTS)], enforcement="default")
    assert list(exact_names(InForce(policy, endpoints))) == [("default/ci", NAME)]


def test_an_endpoint_asks_from_an_address_that_is_its_own():
    inner, outer = endpoint("inner", "10.1.0.0/31"), endpoint("outer", "10.1.0.0/24")
    found = table(inner, outer)
    assert address_of(outer, found) == b"\x0a\x01\x00\x02"
    assert address_of(inner, found) == b"\x0a\x01\x00\x00"
    assert address_of(found.host, found) == b"\x7f\x00\x00\x01"


def test_an_endpoint_without_an_address_of_its_own_is_left_out():
    whole, half, other = (
        endpoint("whole", "10.1.0.0/31"),
        endpoint("half", "10.1.0.0/32"),
        endpoint("other", "10.1.0.1/32"),
    )
    assert address_of(whole, table(whole, half, other)) is None


async def test_a_round_asks_for_both_families():
    world = Resolver("  allow: [a.example]")
    warm_up = WarmUp(world.exchange, lambda: [("default/ci", names.from_text("a.example"))], HOUR)
    async with background(warm_up.run()):
        await until(lambda: len(world.log) == 2)
    asked = [query.question[0].to_text().lower() for _, query in world.log]
    assert asked == ["a.example. in a", "a.example. in aaaa"]
