"""The answers of a client that audit mode only observes, and the record of what enforcing would change."""

import json
from dataclasses import replace

import dns.message
import dns.rcode
import dns.rrset
import pytest
from helpers.engine.exchange_world import CI
from helpers.engine.resolver_world import DOCUMENTS, Resolver

from dnsproxy.observe.refused import RefusedConnections
from dnsproxy.proxy.own_lookups import lookup, warmup
from dnsproxy.proxy.records import audit
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.proxy.upstream.named import MOST, OBSERVED, PER_ENDPOINT, REPLACEABLE, NamedServers
from dnsproxy.proxy.upstream.servers import Routes, Server
from dnsproxy.rules.peers import TimedAudit
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.rules.timed_audit import reachable
from dnsproxy.sources.grants import TimedGrant
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as packed
from dnsproxy.wire.addresses import to_text
from dnsproxy.wire.refused import Refused

KEY, SITE = "default/ci", "93.184.216.34"
CHOSEN, UPSTREAM, NAMED = packed("8.8.8.8"), packed("198.51.100.1"), packed("1.1.1.1")
SETTINGS = DnsSettings(
    upstreams=frozenset([UPSTREAM]),
    servers=frozenset([NAMED]),
)
WITH_ECH = '1 . alpn="h2" ech="AAT+AQAA"'


def observed(*allow):
    world = Resolver(f"  mode: audit\n  allow: [{', '.join(allow)}]", dns=SETTINGS)
    world.zone = {"www.example.com": f"A {SITE}, HTTPS {WITH_ECH}"}
    return world


def changes(world):
    found = world.exchange.seen.answers(KEY)
    return {(seen.change, to_text(seen.address), seen.name and names.to_text(seen.name)) for seen in found}


def connect(world, port=443, **check):
    """Report a connection as the kernel does. Return the ports of those on record."""
    refused = RefusedConnections(world.plan, world.exchange.seen, audit=world.exchange.audit)
    refused.add(Refused("default.ci", b"", CI, packed(SITE), 6, port), world.now, **check)
    return [seen.port for seen in world.exchange.seen.connections(KEY)]


@pytest.mark.parametrize(("server", "ports"), [(UPSTREAM, {443}), (NAMED, {443}), (CHOSEN, set())])
def test_only_answers_of_the_operators_servers_open_addresses(server, ports):
    world = observed("www.example.com:443")
    for _ in range(2):
        assert world.look_up("www.example.com", server=server) == ("NOERROR", [SITE])
    assert [channel.server.address for channel, _ in world.log] == [to_text(server)] * 2
    assert world.ports(SITE) == ports
    assert changes(world) == (set() if ports else {("redirected", "8.8.8.8", b"")})


def test_a_chosen_servers_answer_reaches_no_other_query_and_is_not_renewed():
    world = observed("www.example.com:443")
    world.look_up("www.example.com", server=CHOSEN)
    world.zone = {"www.example.com": "A 93.184.216.99"}
    assert world.look_up("www.example.com") == ("NOERROR", ["93.184.216.99"])
    assert world.caches.servers[KEY].of(names.from_text("www.example.com")) == (b"",)


def test_a_server_that_only_a_policy_names_answers_but_fills_no_shared_set():
    world = observed("{name: www.example.com, set: [shared]}", "8.8.8.8:53")
    assert world.look_up("www.example.com", server=CHOSEN) == ("NOERROR", [SITE])
    assert world.log[-1][0].server.address == "8.8.8.8"
    assert not any(world.wanted().values())


def test_an_answer_that_comes_after_the_audit_has_ended_opens_nothing():
    world = observed("www.example.com:443")
    wire = dns.message.make_query("www.example.com", "A").to_wire()
    world.act(world.exchange.query(wire, CI, world.client, "peer", world.now, stream=False, server=CHOSEN))
    world.enforce(world.rules(DOCUMENTS + "  allow: [www.example.com:443]"))
    world.answer_from_zone(*world.log[-1])
    world.acknowledge()
    assert (world.replies()[-1].answer, world.ports(SITE)) == ([], set())


def test_an_allowed_connection_is_not_recorded_although_its_address_is_not_open():
    world = observed("www.example.com:443")
    world.look_up("www.example.com", server=CHOSEN)
    assert connect(world, 443) == []
    assert connect(world, 22) == [22]
    assert world.exchange.seen.connections(KEY)[0].names == (names.from_text("www.example.com"),)


def test_a_zones_server_is_recorded_by_name_unless_its_addresses_are_used():
    world = observed()
    world.zone["ns1.example.com"] = "A 8.8.8.8"
    world.look_up("ns1.example.com")
    world.look_up("www.example.com", server=CHOSEN)
    assert changes(world) == {("redirected", "8.8.8.8", "ns1.example.com.")}
    connect(world)
    assert ("redirected", "8.8.8.8", b"") in changes(world)


@pytest.mark.parametrize(("address", "is_recorded"), [("127.0.0.2", True), ("0.0.0.0", False)])
def test_an_address_that_leads_back_stays_and_is_recorded(address, is_recorded):
    world = observed()
    world.zone = {"www.example.com": f"A {address}"}
    assert world.look_up("www.example.com") == ("NOERROR", [address])
    assert changes(world) == ({("stripped", address, "www.example.com.")} if is_recorded else set())
    world.enforce(world.rules(DOCUMENTS + "  allow: [www.example.com:443]"))
    assert world.look_up("www.example.com") == ("NOERROR", [])


def test_a_verdict_that_resolve_lets_pass_is_no_change():
    world = Resolver("  mode: audit\n  resolve: [www.example.com]", dns=SETTINGS)
    world.zone = {"www.example.com": "A 127.0.0.2"}
    assert world.look_up("www.example.com") == ("NOERROR", ["127.0.0.2"])
    assert not changes(world)


def test_the_key_for_ech_stays_and_the_name_that_it_hides_is_not_held_against_the_client():
    world = observed("www.example.com:443/TLS")
    world.look_up("www.example.com")
    world.look_up("www.example.com", "HTTPS")
    assert world.replies()[-1].answer[-1][0].to_text() == WITH_ECH
    assert connect(world, server_name=names.from_text("provider.example")) == []
    assert connect(world, server_name=b"") == [443], "a hello with ECH always shows some name"


def test_a_slow_kernel_costs_no_answer():
    world = observed("www.example.com:443")
    world.ask("www.example.com")
    world.answer([("www.example.com.", 60, "IN", "A", SITE)])
    ((wire, hold),) = world.waiting
    assert hold.refusal() == wire


def test_an_idle_server_makes_room_for_another():
    world = observed()
    servers = [packed(f"8.8.9.{number}") for number in range(OBSERVED + 1)]
    codes = [world.look_up("www.example.com", server=server)[0] for server in servers]
    assert codes == ["NOERROR"] * OBSERVED + ["SERVFAIL"]
    world.now += REPLACEABLE
    assert world.look_up("www.example.com", server=servers[-1])[0] == "NOERROR"
    assert len(list(world.flights.named)) == OBSERVED


def test_the_names_of_unopened_addresses_are_limited(monkeypatch):
    monkeypatch.setattr(audit, "PAIRS", 10)
    world = observed()
    for number in range(30):
        world.zone[f"n{number}.example.com"] = f"A 93.184.216.{number}"
        world.look_up(f"n{number}.example.com", server=CHOSEN)
    known = [bool(world.exchange.audit.names(KEY, packed(f"93.184.216.{number}"))) for number in range(30)]
    assert known == [False] * 20 + [True] * 10


def test_a_temporary_grant_allows_a_server_by_name():
    world = Resolver("  allow: [www.example.com:443]", dns=SETTINGS)
    world.zone = {"ns1.example.com": "A 8.8.8.8", "www.example.com": f"A {SITE}"}
    grant = TimedGrant(1, KEY, "ns1.example.com", 53, "root", 10**6, 0.0, 10**6)
    force = world.plan.force
    force.policy.grant({KEY: (grant.for_policy(),)})
    world.enforce(replace(force))
    world.look_up("ns1.example.com")
    world.look_up("www.example.com", server=CHOSEN)
    assert (world.log[-1][0].server.address, world.ports(SITE)) == ("8.8.8.8", set())


@pytest.mark.parametrize(
    ("port", "domain", "is_asked_anyway"),
    [(53, "example.com", True), (53, "partner.test", False), (5335, "example.com", False)],
)
def test_an_upstream_server_counts_only_for_its_own_domains_and_port(port, domain, is_asked_anyway):
    world = observed("{name: www.example.com, ports: [443], set: [shared]}")
    world.flights.set_routes(
        Routes([Server("198.51.100.9")], {names.from_text(domain): [Server(to_text(UPSTREAM), port)]})
    )
    assert world.look_up("www.example.com", server=UPSTREAM) == ("NOERROR", [SITE])
    assert any(world.wanted().values()) == is_asked_anyway
    assert changes(world) == (set() if is_asked_anyway else {("redirected", to_text(UPSTREAM), b"")})


@pytest.mark.parametrize(
    "entries",
    [
        "{name: ns1.example.com, ports: [53/TCP], cidrs: [10.0.0.0/8]}",
        "ns1.example.com:53, {pattern: '*.example.com', ports: [443], cidrs: [10.0.0.0/8]}",
    ],
    ids=["another protocol", "an address that only another port has"],
)
def test_a_server_by_name_needs_its_port_53_to_be_open(entries):
    world = Resolver(f"  allow: [www.example.com:443, {entries}]", dns=SETTINGS)
    world.zone = {"ns1.example.com": "A 10.0.0.53", "www.example.com": f"A {SITE}"}
    world.look_up("ns1.example.com")
    world.look_up("www.example.com", server=packed("10.0.0.53"))
    assert world.log[-1][0].server.address == to_text(UPSTREAM)


def test_an_entry_without_ports_keeps_its_address_beside_a_denied_port():
    cilium = """
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: no-mail}
spec: {endpointSelector: {}, egressDeny: [{toPorts: [{ports: [{port: "25"}]}]}]}
"""
    entry = "  allow: [{name: www.example.com, ports: [], cidrs: [127.0.0.2]}]"
    world = Resolver(entry + cilium, dns=SETTINGS)
    world.zone = {"www.example.com": "A 127.0.0.2"}
    assert world.look_up("www.example.com") == ("NOERROR", ["127.0.0.2"])
    assert not any(world.wanted().values())


def test_audited_resolvers_leave_room_for_the_servers_of_an_enforced_endpoint():
    servers = NamedServers()
    for number in range(MOST):
        servers.get(bytes((8, 8, 9, number)), f"default/resolver{number // OBSERVED}", 0.0, observed=True)
    assert all(servers.get(bytes((8, 8, 10, number)), KEY, 0.0) for number in range(PER_ENDPOINT))


def test_changed_answers_are_stored_apart_from_the_rows_that_older_releases_read():
    def rows(seen):
        found = {}
        list(seen.take(found, world.now, 0.0, whole=False))
        return found

    world = observed()
    world.look_up("www.example.com", server=CHOSEN)
    stored = {key: row for key, row in rows(world.exchange.seen).items() if not key.startswith("machine/")}
    asked, tried = json.loads(stored[f"seen/{KEY}"])
    assert (len(asked), tried) == (1, [])

    restored = Seen()
    restored.restore(stored, 0.0, world.now)
    assert restored.answers(KEY) == world.exchange.seen.answers(KEY) != []
    restored.forget(KEY)
    assert rows(restored) == dict.fromkeys(stored)
    restored.give_back(stored)
    assert rows(restored) == dict.fromkeys(stored)


@pytest.mark.parametrize(("most", "finds_both"), [(1, False), (3, True)])
def test_a_timed_audit_searches_a_limited_number_of_names_for_open_ports(monkeypatch, most, finds_both):
    monkeypatch.setattr(audit, "HOLDERS", most)
    world = Resolver("  allow: [web.test:443, ssh.test:22]", dns=SETTINGS)
    world.policy.audit(world.endpoints.endpoints, {KEY: TimedAudit(KEY, 10**6, reachable(()))})
    world.enforce(replace(world.force))
    world.observe("web.test", packed(SITE))
    world.observe("ssh.test", packed(SITE))
    world.zone = {"missing.test": f"A {SITE}"}
    world.look_up("missing.test")
    seen = world.exchange.seen
    ports = {each.port for each in seen.connections(audit.timed_key(seen, KEY))}
    assert (ports == {22, 443}) is finds_both


@pytest.mark.parametrize("stream", [False, True], ids=["UDP", "TCP"])
@pytest.mark.parametrize("by_client", [False, True], ids=["daemon", "client"])
def test_a_timed_audit_records_a_removed_address_only_for_a_client(stream, by_client):
    world = Resolver("  allow: [web.test:443]", dns=SETTINGS, strip=True)
    world.policy.audit(world.endpoints.endpoints, {KEY: TimedAudit(KEY, 10**6, reachable(()))})
    world.enforce(replace(world.force))
    name = names.from_text("web.test")
    if by_client:
        wire, peer = lookup.query(1, name, 1), None if stream else "peer"
        world.act(world.exchange.query(wire, CI, world.client, peer, world.now, stream=stream))
    else:
        stand_in = replace(warmup.stand_in_for(world.exchange, KEY, name), stream=stream)
        lookup.look_up(world.exchange, stand_in, name, 1, world.clock)
    world.answer_last([("web.test.", 60, "IN", "A", "10.0.0.5")], now=world.now)
    assert changes(world) == ({("stripped", "10.0.0.5", "web.test.")} if by_client else set())
