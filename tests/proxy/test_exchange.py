"""Queries are judged, answers are learned and delivered."""

from __future__ import annotations

import sys
from random import Random

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from helpers.engine.exchange_world import APART, CI, DOCUMENTS, NARROWER, OTHER, STRANGER, STRICT, WWW, World
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.namemanager.elements import key_suffix
from dnsproxy.namemanager.waiting import Hold
from dnsproxy.proxy.events import RequestEvent, ResponseEvent
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.actions import EACH
from dnsproxy.wire.addresses import from_text as address
from dnsproxy.wire.names import from_text


def test_an_allowed_query_goes_upstream_under_an_id_and_letters_of_our_own_and_nothing_else_changes():
    world = World(entropy=lambda size: b"\xab\xcd" * (size // 2))
    query = world.ask("WwW.example.com", use_edns=0, payload=1200, want_dnssec=True)
    [(_, sent)] = world.upstream()
    assert sent.id == 0xABCD
    assert sent.to_wire()[2:].lower() == query.to_wire()[2:].lower()


def test_an_answer_is_held_until_its_elements_are_applied_and_then_comes_byte_for_byte():
    world = World()
    query = world.ask("www.example.com")
    world.answer(WWW)
    assert world.client == []
    [(wire, hold)] = world.waiting
    assert isinstance(hold, Hold)
    assert {element.spec.name for element in hold.elements} == {"ep.default.ci.port4"}
    world.acknowledge()
    [(reply, peer)] = world.client
    assert peer == "peer"
    assert reply == wire
    assert dns.message.from_wire(reply).id == query.id
    assert dns.message.from_wire(reply).answer[0].to_text() == "www.example.com. 60 IN A 93.184.216.34"


def test_a_reply_that_has_waited_is_freed_at_once():
    """A cycle of references for each first-seen answer would stay for good: old objects are not collected."""
    world = World()
    world.ask("www.example.com")
    world.answer(WWW)
    [(_, hold)] = world.waiting
    world.acknowledge()
    unshared = object()  # Whether the argument counts as a reference depends on the version of Python.
    assert sys.getrefcount(hold) == sys.getrefcount(unshared)


def test_a_known_address_is_released_at_once():
    world = World()
    world.ask("www.example.com")
    world.answer(WWW)
    world.acknowledge()
    world.ask("www.example.com", now=101.0)
    world.answer(WWW, now=101.1)
    assert world.waiting == []
    assert len(world.client) == 2


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("qtype", ["A", "AAAA", "TXT", "PTR", "HTTPS", "ANY", "TYPE65400"])
def test_a_denied_name_causes_no_upstream_packet_for_any_type(qtype, stream):
    world = World()
    world.ask("denied.example.net", qtype, stream=stream)
    [reply] = world.replies()
    assert reply.rcode() == dns.rcode.NXDOMAIN
    assert reply.authority[0].rdtype == dns.rdatatype.SOA
    assert world.log == []


@pytest.mark.parametrize("qtype", ["AXFR", "IXFR"])
@pytest.mark.parametrize("name", ["www.example.com", "denied.example.net"])
def test_a_zone_transfer_is_refused_and_causes_no_upstream_packet(name, qtype):
    world = World()
    query = dns.message.make_query(name, "A", use_edns=0)
    query.question[0].rdtype = dns.rdatatype.from_text(qtype)
    world.act(world.exchange.query(query.to_wire(), CI, world.client, "peer", 100.0, stream=True))
    assert (world.log, [reply.rcode() for reply in world.replies()]) == ([], [dns.rcode.REFUSED])
    assert [event.outcome for event in world.events] == ["denied"]


def come_back(world, number, source=CI, *, stream=False):
    """Send our own query `number` to the proxy, as a redirect of port 53 does."""
    wire = world.log[number][1].to_wire()
    return world.exchange.query(wire, source, world.client, "redirected", 100.0, stream=stream)


@pytest.mark.parametrize("stream", [False, True])
def test_a_query_of_our_own_that_a_redirect_sends_back_ends_and_is_told(stream):
    world = World()
    world.ask("www.example.com", stream=stream)
    assert world.exchange.problem == ""
    world.act(come_back(world, 0, stream=stream))
    assert (len(world.log), world.replies()) == (1, [])
    assert "own queries come back" in world.exchange.problem
    world.answer([], stream=stream)
    for _ in range(2):
        world.ask("www.example.com")
        world.answer([])
    assert world.exchange.problem == "", "answers come, so the redirect is gone"


@pytest.mark.parametrize("stream", [False, True])
def test_a_client_may_choose_the_id_of_our_own_query_by_accident(stream):
    world = World(entropy=Random(1).randbytes)  # some letters are in upper case
    world.ask("www.example.com", stream=stream)
    [(_, sent)] = world.log
    world.ask("www.example.com", stream=stream, id=sent.id)
    assert (world.flights.waiting, world.exchange.counts["looped"]) == (2, 0)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("edns", [-1, 0])
def test_a_client_is_answered_if_its_query_has_both_the_id_and_the_spelling_of_ours(stream, edns):
    world = World()
    for server in world.servers:
        server.random_case = False  # as for local servers, with which the ID alone decides
    world.ask("a.lookup.test", stream=stream)
    [(_, sent)] = world.log
    world.ask("a.lookup.test", stream=stream, id=sent.id, use_edns=edns)
    for channel, query in world.log:
        world.act(world.exchange.answer(channel, dns.message.make_response(query).to_wire(), 100.1))
    replies = world.replies()
    assert [reply.rcode() for reply in replies] == [dns.rcode.NOERROR] * 2
    assert (replies[1].id, replies[1].edns) == (sent.id, edns)
    assert world.exchange.problem == ""


@pytest.mark.parametrize("stream", [False, True])
def test_queries_that_keep_coming_back_end_with_the_first_one(stream):
    world = World()
    world.ask("www.example.com", stream=stream)
    returned = 0
    for now in (100.5, 101.5, 102.5, 103.5):
        for _, query in world.log[returned:]:
            world.act(world.exchange.query(query.to_wire(), CI, world.client, "loop", now, stream=stream))
        returned = len(world.log)
        world.tick(now + 0.6)
    assert world.flights.waiting == 0
    assert len(world.log) <= 4, "only the retries of the first query were sent"
    assert {reply.rcode() for reply in world.replies()} == {dns.rcode.SERVFAIL}
    assert "own queries come back" in world.exchange.problem


@pytest.mark.parametrize("source", [STRICT, STRANGER])
def test_a_query_of_our_own_is_told_if_its_new_sender_may_not_ask_it(source):
    world = World(documents=DOCUMENTS + OTHER.replace("www.example", "www2.example"))
    world.swap(DOCUMENTS.replace(*APART) + OTHER.replace("www.example", "www2.example"))
    world.ask("www.example.com")
    sink, wire, peer = come_back(world, 0, source)
    assert (sink, peer) == (world.client, "redirected")
    channel, _ = world.log[0]
    world.act(world.exchange.answer(channel, wire, 100.1))
    assert "own queries come back" in world.exchange.problem


@pytest.mark.parametrize(
    "questions",
    [("A", "AAAA"), ("A", "AAAA", "HTTPS"), ("A", "A")],
    ids=["glibc", "a browser", "two clients"],
)
def test_our_own_denials_of_several_queries_do_not_end_the_loop(questions):
    documents = DOCUMENTS.replace(*APART).replace("denyReply: refused", "denyReply: nxdomain")
    world = World(documents=documents + OTHER.replace("www.example", "www2.example"))
    for qtype in questions:
        world.ask("www.example.com", qtype)
    denials = [
        (channel, come_back(world, number, STRICT)[1]) for number, (channel, _) in enumerate(world.log)
    ]
    for channel, denial in denials:
        world.act(world.exchange.answer(channel, denial, 100.1))
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NXDOMAIN] * len(questions)
    assert "own queries come back" in world.exchange.problem

    for name in "a.lookup.test", "b.lookup.test":
        world.ask(name)
        world.answer([])
    assert world.exchange.problem == "", "answers come, so the redirect is gone"


@pytest.mark.parametrize("qtype", ["DS", "DNSKEY", "SOA"])  # systemd-resolved looks for the SOA, too
@pytest.mark.parametrize("name", ["example.com", "com", ".", "lookup.test"])
def test_the_keys_above_an_allowed_name_may_be_asked_for(name, qtype):
    world = World()
    world.ask(name, qtype)
    assert len(world.log) == 1
    world.swap(DOCUMENTS)
    world.answer([])
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NOERROR], "also after a reload"


@pytest.mark.parametrize(
    ("name", "qtype"),
    [
        ("example.com", "A"),
        ("com", "NS"),
        ("example.net", "DS"),
        ("example.net", "SOA"),
        ("other.example.com", "DS"),
        ("net", "DNSKEY"),
    ],
)
def test_no_other_type_or_zone_may_be_asked_for_because_of_dnssec(name, qtype):
    world = World()
    world.ask(name, qtype)
    assert (world.log, [reply.rcode() for reply in world.replies()]) == ([], [dns.rcode.NXDOMAIN])


def test_a_client_that_validates_dnssec_may_ask_for_the_keys_above_each_name_of_its_chain():
    world = World()
    chain = [
        ("www.example.com.", 60, "IN", "CNAME", "a.cdn.example.net."),
        ("a.cdn.example.net.", 60, "IN", "A", "93.184.216.34"),
    ]
    zones = [("cdn.example.net", "DNSKEY"), ("example.net", "DS"), ("net", "SOA")]
    world.ask("www.example.com")
    world.answer(chain)
    for name, qtype in zones:
        world.ask(name, qtype)
    assert len(world.log) == 1, "the client has not asked for signatures"
    world.ask("www.example.com", want_dnssec=True)
    world.answer(chain)
    for name, qtype in zones:
        world.ask(name, qtype)
    assert len(world.log) == 5
    world.swap(DOCUMENTS)
    world.ask("example.net", "A")
    world.ask("www.example.net", "DS")
    world.ask("example.net", "DS", source=STRICT)
    assert len(world.log) == 5


def test_keys_in_flight_are_denied_if_new_rules_allow_no_name_below():
    world = World()
    world.ask("lookup.test", "DS")
    world.swap(DOCUMENTS.replace("lookup.test", "lookup.example"))
    world.answer([])
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NXDOMAIN]


def test_a_denial_is_refused_where_the_endpoint_says_so():
    world = World()
    world.ask("denied.example.net", source=STRICT)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.REFUSED]


def test_audit_mode_answers_and_the_event_says_what_enforcing_would_have_done():
    world = World(documents=DOCUMENTS.replace("endpointSelector:", "mode: audit\n  endpointSelector:"))
    world.ask("denied.example.net")
    world.answer([("denied.example.net.", 60, "IN", "A", "93.184.216.34")])
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NOERROR]
    assert world.waiting == [], "no rule opens its address"
    request = world.events[0]
    assert (request.outcome, request.verdict.reason) == ("audited", "no rule allows this name")
    assert (world.exchange.counts["audited"], world.exchange.counts["denied"]) == (1, 0)


def test_a_denial_tells_the_reason_to_a_client_with_opt():
    world = World()
    world.ask("denied.example.net", use_edns=0)
    [reply] = world.replies()
    [option] = reply.options
    assert "default/ci" in option.text


def test_an_unknown_client_is_refused_and_teaches_nothing():
    world = World()
    world.ask("www.example.com", source=STRANGER)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.REFUSED]
    assert world.upstream() == []
    assert world.flights.waiting == 0


def _wrong_id(wire):
    return bytes((wire[0] ^ 1, *wire[1:]))


def _wrong_type(wire):
    at = wire.lower().index(b"\x03com\x00") + 5
    return wire[:at] + b"\x00\x1c" + wire[at + 2 :]


def _query_bit(wire):
    return wire[:2] + bytes((wire[2] & 0x7F,)) + wire[3:]


@pytest.mark.parametrize("edit", [_wrong_id, _wrong_type, _query_bit, lambda wire: wire[:12], lambda _: b""])
def test_what_is_not_the_answer_is_dropped_and_the_wait_goes_on(edit):
    world = World()
    world.ask("www.example.com")
    world.answer(WWW, edit=edit)
    assert (world.client, world.waiting, world.exchange.counts["strays"]) == ([], [], 1)
    world.answer(WWW)
    assert len(world.waiting) == 1


def test_an_answer_on_another_socket_is_dropped():
    world = World()
    world.ask("www.example.com")
    [(channel, query)] = world.upstream()
    [other] = [other for other in world.servers[0].udp if other is not channel]
    response = dns.message.make_response(query)
    assert world.exchange.answer(other, response.to_wire(), 100.1) is None
    assert world.exchange.counts["strays"] == 1


def test_an_answer_counts_once():
    world = World()
    world.ask("a.lookup.test")
    world.answer([])
    world.answer([])
    assert len(world.client) == 1


@pytest.mark.parametrize("rcode", [dns.rcode.SERVFAIL, dns.rcode.REFUSED])
def test_a_servfail_or_refused_goes_to_the_next_server_and_the_last_is_passed_on(rcode):
    world = World()
    query = world.ask("www.example.com")
    world.answer([], rcode=rcode)
    assert world.client == []
    world.answer([], server=1, rcode=rcode)
    assert [(reply.id, reply.rcode()) for reply in world.replies()] == [(query.id, rcode)]


def test_nxdomain_is_final():
    world = World()
    world.ask("www.example.com")
    world.answer([], rcode=dns.rcode.NXDOMAIN)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NXDOMAIN]
    assert world.upstream(1) == []


def test_a_servfail_heard_earlier_is_passed_on_when_the_others_stay_silent():
    world = World(attempt=1.0, timeout=2.0)
    world.ask("www.example.com")
    world.answer(
        [], rcode=dns.rcode.SERVFAIL, edit=lambda wire: wire[:3] + bytes((wire[3] | 0x20,)) + wire[4:]
    )
    for tick in (101.0, 102.0):
        world.tick(tick)
    [(reply, _)] = world.client
    assert reply[3] & 0x20, "the upstream's own bytes, not ours"


def test_no_endpoint_takes_the_last_place_in_flight_whatever_address_and_transport_it_uses():
    world = World(queries=90)
    for number in range(100):
        world.ask(
            f"n{number}.lookup.test", source=(CI, address("2001:db8::10"))[number % 2], stream=number % 3 == 0
        )
    assert world.flights.waiting == 45
    for number in range(100):
        world.ask(f"s{number}.lookup.test", source=STRICT)
    assert world.flights.waiting == 45 + 23
    assert world.exchange.counts["limited"] == 200 - 45 - 23


def test_a_client_gets_no_more_than_it_announced():
    many = [("a.lookup.test.", 60, "IN", "TXT", *(f'"{letter * 200}"' for letter in "abcd"))]
    world = World()
    world.ask("a.lookup.test", "TXT")
    world.answer(many)
    world.ask("a.lookup.test", "TXT", use_edns=0, payload=1232)
    world.answer(many)
    world.ask("a.lookup.test", "TXT", stream=True)
    world.answer(many, stream=True)
    cut, whole, streamed = world.replies()
    assert cut.flags & dns.flags.TC
    assert [len(reply.answer[0]) for reply in (cut, whole, streamed)] == [2, 4, 4]


def test_only_addresses_on_the_chain_of_the_question_are_learned():
    world = World()
    world.ask("www.example.com")
    world.answer([*WWW, ("evil.example.net.", 60, "IN", "A", "93.184.216.99")])
    [(_, hold)] = world.waiting
    assert {element.key[:4] for element in hold.elements} == {address("93.184.216.34")}


def test_a_private_address_is_learned_only_where_a_rule_permits_it():
    world = World()
    world.ask("www.example.com")
    world.answer([("www.example.com.", 60, "IN", "A", "10.1.2.3")])
    assert len(world.client) == 1, "passed unchanged, learned not at all"
    assert world.events[-1].not_learned == (address("10.1.2.3"),), "and the query log says so"
    world.ask("inside.example.com")
    world.answer([("inside.example.com.", 60, "IN", "A", "10.1.2.3")])
    [(_, hold)] = world.waiting
    assert {element.key[:4] for element in hold.elements} == {address("10.1.2.3")}


OWN = ["127.0.0.1", "127.8.8.8", "0.0.0.0", "169.254.169.254", "192.168.1.1"]
OWN_6 = ["::1", "::", "::ffff:127.0.0.1", "64:ff9b::7f00:1", "fe80::1", "fd00::1"]


def world_at(*local, **settings):
    """Return a world on a host with these addresses."""
    world = World(**settings)
    world.enforce(world.force.with_host_addresses(map(address, local)))
    return world


@pytest.mark.parametrize(("qtype", "own"), [("A", each) for each in OWN] + [("AAAA", each) for each in OWN_6])
def test_a_public_name_leads_no_client_to_itself_or_into_this_host(qtype, own):
    world = world_at("192.168.1.1", "fd00::1", "93.184.216.99")
    for now in (100.0, 200.0):
        world.ask("www.example.com", qtype, now=now)
        world.answer([("www.example.com.", 60, "IN", qtype, own)], now=now)
        reply = world.replies()[-1]
        assert (reply.rcode(), reply.answer) == (dns.rcode.NOERROR, [])
    assert world.waiting == []


def test_the_other_addresses_of_such_an_answer_stay():
    world = world_at("192.168.1.1", "93.184.216.99")
    world.ask("www.example.com")
    world.answer([("www.example.com.", 60, "IN", "A", "192.168.1.1", "192.168.1.2", "93.184.216.99")])
    world.acknowledge()
    [reply] = world.replies()
    assert {each.address for each in reply.answer[0]} == {"192.168.1.2", "93.184.216.99"}


def test_a_rule_can_permit_an_address_of_this_host():
    world = world_at("10.0.0.1")
    world.ask("inside.example.com")
    world.answer([("inside.example.com.", 60, "IN", "A", "10.0.0.1")])
    world.acknowledge()
    assert len(world.replies()[0].answer) == 1


@pytest.mark.parametrize("name", ["nas.lan", "localhost", "nas", "nas.home.arpa"])
def test_a_name_of_the_local_network_may_have_an_address_of_this_host(name):
    world = world_at("10.0.0.1", documents=DOCUMENTS.replace("*.lookup.test", name))
    world.ask(name)
    world.answer([(name + ".", 60, "IN", "A", "10.0.0.1")])
    assert len(world.replies()[0].answer) == 1


def test_new_addresses_of_this_host_count_at_once():
    world = world_at()
    for expected in (1, 0):
        world.ask("www.example.com")
        world.answer([("www.example.com.", 60, "IN", "A", "192.168.1.1")])
        assert len(world.replies()[-1].answer) == expected
        world.enforce(world.force.with_host_addresses([address("192.168.1.1")]))


def test_an_address_beside_a_service_record_counts_too():
    world = world_at()
    world.ask("www.example.com", "SRV", use_edns=0)

    def edit(wire):
        answer = dns.message.from_wire(wire)
        answer.additional.append(dns.rrset.from_text("a.example.com.", 60, "IN", "A", "127.0.0.1"))
        answer.use_edns(0)
        return answer.to_wire()

    world.answer([("www.example.com.", 60, "IN", "SRV", "1 1 443 a.example.com.")], edit=edit)
    [reply] = world.replies()
    assert (len(reply.answer), reply.additional) == (1, [])


def test_private_addresses_are_stripped_where_the_setting_says_so():
    world = World(strip=True)
    world.ask("www.example.com")
    world.answer([("www.example.com.", 60, "IN", "A", "10.1.2.3", "93.184.216.34")])
    world.acknowledge()
    [reply] = world.replies()
    assert [rrset.to_text() for rrset in reply.answer] == ["www.example.com. 60 IN A 93.184.216.34"]


def test_a_private_address_is_stripped_off_the_chain_and_in_other_sections_too():
    world = World(strip=True)
    world.ask("www.example.com")

    def edit(wire):
        answer = dns.message.from_wire(wire)
        answer.additional.append(dns.rrset.from_text("ns.test.", 60, "IN", "A", "10.0.0.2"))
        return answer.to_wire()

    world.answer([*WWW, ("other.test.", 60, "IN", "A", "10.0.0.1")], edit=edit)
    world.acknowledge()
    [reply] = world.replies()
    assert [rrset.to_text() for rrset in reply.answer] == ["www.example.com. 60 IN A 93.184.216.34"]
    assert reply.additional == []


def test_with_stripping_on_an_answer_that_needs_none_is_byte_for_byte():
    world = World(strip=True)
    world.ask("www.example.com")
    sent = []
    world.answer(WWW, edit=lambda wire: sent.append(wire) or wire)
    world.acknowledge()
    [(reply, _)] = world.client
    assert reply[2:].lower() == sent[0][2:].lower()


@pytest.mark.parametrize("strip", [False, True])
def test_a_broken_answer_ends_with_the_next_server_or_servfail_and_is_never_lost(strip):
    world = World(strip=strip)
    world.ask("www.example.com")
    for server, stream in ((0, False), (0, True), (1, True)):
        assert world.client == []
        world.answer(WWW, server, edit=lambda wire: wire[:-1], stream=stream)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.SERVFAIL]
    assert world.flights.waiting == 0


def test_a_broken_additional_section_does_not_lose_a_stripped_answer():
    world = World(servers=1, strip=True)
    world.ask("www.example.com")
    for stream in (False, True):
        world.answer(WWW, edit=lambda wire: wire[:11] + b"\x01" + wire[12:] + b"\x00\x00", stream=stream)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.SERVFAIL]
    assert world.flights.waiting == 0


def test_an_alias_belongs_to_the_endpoint_that_has_it():
    world = World()
    world.ask("alias.example.com")
    world.answer([
        ("alias.example.com.", 60, "IN", "CNAME", "cdn.example.net."),
        ("cdn.example.net.", 60, "IN", "A", "93.184.216.34"),
    ])  # fmt: skip
    world.acknowledge()
    world.ask("cdn.example.net", source=STRICT)
    assert world.replies()[-1].rcode() == dns.rcode.REFUSED


def test_the_clients_that_are_remembered_are_bounded():
    world = World(clients=10)
    for number in range(40):
        world.ask("denied.example.net", source=bytes((203, 0, 113, number)))
    assert len(world.exchange.clients.known[False]) <= 10


def test_a_cname_target_may_be_asked_where_the_rule_says_so_while_the_answer_lives():
    chain = [
        ("alias.example.com.", 60, "IN", "CNAME", "cdn.example.net."),
        ("cdn.example.net.", 60, "IN", "A", "93.184.216.34"),
    ]
    world = World(alias_ttl=100)
    world.ask("cdn.example.net")
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NXDOMAIN]
    world.ask("alias.example.com", now=200.0)
    world.answer(chain, now=200.0)
    world.acknowledge()
    world.ask("cdn.example.net", now=250.0)
    world.answer([("cdn.example.net.", 60, "IN", "A", "93.184.216.35")], now=250.0)
    [(_, hold)] = world.waiting
    assert {element.name for element in hold.elements} == {"alias.example.com."}
    world.ask("cdn.example.net", now=400.0)
    assert world.replies()[-1].rcode() == dns.rcode.NXDOMAIN


@pytest.mark.parametrize("tail", [[], [("c.example.net.", 60, "IN", "A", "93.184.216.34")]])
def test_each_name_of_a_chain_may_be_asked_until_its_longest_ttl_is_over(tail):
    world = World(alias_ttl=100)
    world.ask("alias.example.com")
    chain = [("alias.example.com.", 60, "IN", "CNAME", "b.example.net."),
             ("b.example.net.", 5000, "IN", "CNAME", "c.example.net.")]  # fmt: skip
    world.answer(chain + tail, now=100.0)
    world.acknowledge()
    for count, name in enumerate(("b.example.net", "c.example.net"), 2):
        world.ask(name, now=5099.0)
        assert len(world.log) == count
    world.ask("c.example.net", "AAAA", now=5103.0)
    assert world.replies()[-1].rcode() == dns.rcode.NXDOMAIN


def test_a_policy_swap_judges_what_is_in_flight_again():
    world = World()
    world.ask("www.example.com")
    world.swap(NARROWER)
    world.answer(WWW)
    assert world.waiting == []
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NXDOMAIN]
    assert len(world.plan.caches.of("default/ci")) == 0


def test_a_held_answer_says_whose_it_is_and_is_judged_again_by_a_new_policy():
    world = World()
    world.ask("www.example.com")
    world.answer(WWW)
    [(_, hold)] = world.waiting
    assert hold.owner == "default/ci"
    world.swap(DOCUMENTS.replace("ports: [443]", "ports: [8443]"))
    opened = hold.judge()
    assert {key_suffix(6, 8443), key_suffix(17, 8443)} <= {element.key[4:] for element in opened}
    world.swap(NARROWER)
    assert dns.message.from_wire(hold.judge()).rcode() == dns.rcode.NXDOMAIN
    assert world.flights.waiting == 0


def test_a_held_answer_of_a_client_that_became_a_stranger_is_refused():
    world = World()
    world.ask("www.example.com")
    world.answer(WWW)
    [(_, hold)] = world.waiting
    world.swap(DOCUMENTS.replace("192.0.2.10,", "192.0.2.11,"))
    assert dns.message.from_wire(hold.judge()).rcode() == dns.rcode.REFUSED


def test_a_held_answer_that_a_new_policy_would_strip_is_not_delivered():
    world = World(strip=True)
    world.ask("inside.example.com")
    world.answer([("inside.example.com.", 60, "IN", "A", "10.1.2.3")])
    [(_, hold)] = world.waiting
    assert hold.judge()
    assert isinstance(hold.judge(), tuple)
    world.swap(DOCUMENTS.replace(", cidrs: [10.0.0.0/8]", ""))
    assert hold.judge() == hold.refusal()


def test_events_tell_request_verdict_and_response():
    world = World()
    world.ask("www.example.com")
    world.answer(WWW, now=100.25)
    [(_, hold)] = world.waiting
    hold.done(hold.refusal(), "hold timeout", 0.003)
    world.ask("denied.example.net", now=101.0)
    request, response, denied = world.events
    assert request == RequestEvent(
        100.0, "default/ci", CI, False, from_text("www.example.com"), 1, request.verdict
    )
    assert request.verdict.allowed
    assert request.verdict.rule.text
    assert response == ResponseEvent(
        at=100.253, endpoint="default/ci", client=CI, stream=False, name=from_text("www.example.com"),
        qtype=1, rcode=dns.rcode.SERVFAIL, addresses=(address("93.184.216.34"),), cnames=(), ttl=60,
        upstream=0.25, held=0.003, server="198.51.100.1:53", cause="hold timeout", not_learned=(),
    )  # fmt: skip
    assert not denied.verdict.allowed


@given(st.binary(max_size=80))
def test_any_bytes_from_a_client_get_a_reply_or_silence(data):
    world = World()
    action = world.exchange.query(data, CI, world.client, "peer", 1.0, stream=False)
    assert action is None or action[0] is world.client or action[1][2:] == data[2:]


@given(st.binary(max_size=120), st.booleans())
def test_any_bytes_from_upstream_are_dropped_or_end_the_query_or_make_it_go_over_tcp(data, stream):
    world = World(servers=1)
    world.ask("www.example.com", stream=stream)
    [(channel, sent)] = world.upstream(stream=stream)
    action = world.exchange.answer(channel, sent.id.to_bytes(2, "big") + data, 100.1)
    ends = (world.client,) if stream else (world.client, world.servers[0].tcp[0].sink)
    assert action is None or action[0] in ends or action[0] is EACH


def test_with_stripping_on_a_service_record_that_nobody_can_read_does_not_go_out():
    world = World(strip=True)
    world.ask("www.example.com", "HTTPS")
    broken = b"\xc0\x0c\x00\x41\x00\x01\x00\x00\x00\x3c\x00\x03\x00\x01\x05"
    world.answer([], edit=lambda wire: wire[:7] + b"\x01" + wire[8:] + broken)
    [reply] = world.replies()
    assert (reply.rcode(), reply.answer) == (dns.rcode.NOERROR, [])


# -- equal questions in flight ----------------------------------------------------------------------------


def test_a_query_that_shares_a_flight_has_an_action_as_every_query_has_that_will_be_answered():
    world = World()
    wire = world.ask("a.lookup.test").to_wire()
    sink, reply, peer = world.exchange.query(wire, CI, world.client, "peer", 100.0, stream=False)
    sink.send(reply, peer)
    assert (world.client, len(world.log)) == ([], 1)


def test_an_answer_for_two_endpoints_opens_its_addresses_for_each_of_them():
    world = World()
    world.ask("www.example.com")
    world.ask("www.example.com", source=STRICT)
    world.answer(WWW)
    assert [{element.spec.name for element in hold.elements} for _, hold in world.waiting] == [
        {"ep.default.ci.port4"},
        {"ep.default.strict.port4"},
    ]
    assert world.client == []
    world.acknowledge()
    assert len(world.client) == 2
    assert {key for key in ("default/ci", "default/strict") if len(world.plan.caches.of(key))} == {
        "default/ci",
        "default/strict",
    }


def test_a_stranger_gets_no_answer_that_another_client_waits_for():
    world = World()
    world.ask("www.example.com")
    world.ask("www.example.com", source=STRANGER)
    world.answer(WWW)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.REFUSED]
    assert len(world.waiting) == 1


def test_an_answer_for_two_endpoints_is_stripped_by_the_rules_of_each():
    world = World(strip=True, documents=DOCUMENTS.replace(*APART) + OTHER)
    inside = [("inside.example.com.", 60, "IN", "A", "10.1.2.3")]
    for source in (CI, STRICT):
        world.ask("inside.example.com", source=source)
    world.answer(inside)
    world.acknowledge()
    assert sorted(len(reply.answer) for reply in world.replies()) == [0, 1]


def test_queries_that_share_an_answer_are_reported_one_by_one():
    world = World()
    world.ask("a.lookup.test")
    world.ask("a.lookup.test", source=STRICT, now=100.05)
    world.answer([], now=100.25)
    responses = [event for event in world.events if isinstance(event, ResponseEvent)]
    assert [(event.endpoint, event.client, round(event.upstream, 3)) for event in responses] == [
        ("default/ci", CI, 0.25),
        ("default/strict", STRICT, 0.2),
    ]


def test_what_went_over_tcp_for_that_is_still_fitted_to_a_client_over_udp():
    world = World(servers=1)
    for payload in range(2):
        world.ask("a.lookup.test", "TXT", use_edns=0, payload=600 + payload)
    many = [("a.lookup.test.", 60, "IN", "TXT", *(f'"{letter * 200}"' for letter in "abcd"))]
    world.answer(many, stream=True)
    [cut] = world.replies()
    assert cut.flags & dns.flags.TC


def test_after_a_policy_swap_each_query_that_shares_an_answer_is_judged_again():
    world = World()
    world.ask("www.example.com")
    world.ask("www.example.com", source=STRICT)
    world.swap(NARROWER.replace(*APART) + OTHER)
    world.answer(WWW)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NXDOMAIN]
    [(_, hold)] = world.waiting
    assert {element.spec.name for element in hold.elements} == {"ep.default.strict.port4"}
    assert world.flights.waiting == 0
    assert all(
        client.places.taken == 0 for clients in world.exchange.clients.known for client in clients.values()
    )


# -- servers that answer oddly ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "rcode", [dns.rcode.FORMERR, dns.rcode.SERVFAIL, dns.rcode.NOTIMP, dns.rcode.REFUSED]
)
@pytest.mark.parametrize("bare", [lambda wire: wire[:4] + bytes(8), lambda wire: wire[:12]])
def test_an_error_without_a_question_is_an_answer_over_tcp_and_gets_the_question_back(rcode, bare):
    world = World()
    query = world.ask("WWW.example.com")
    world.answer([], rcode=rcode, edit=bare)  # a forger needs no letters for it
    for server in (0, 1):
        assert world.client == []
        world.answer([], server, rcode=rcode, edit=bare, stream=True)
    [reply] = world.replies()
    assert (reply.id, reply.rcode(), reply.question) == (query.id, rcode, query.question)


@pytest.mark.parametrize("rcode", [dns.rcode.NOERROR, dns.rcode.NXDOMAIN])
def test_no_other_answer_goes_without_a_question(rcode):
    world = World()
    world.ask("www.example.com")
    world.answer([], rcode=rcode, edit=lambda wire: wire[:4] + bytes(8))
    assert (world.client, world.exchange.counts["strays"]) == ([], 1)


def test_an_error_without_a_question_is_remembered_with_it():
    world = World(attempt=1.0, timeout=2.0)
    query = world.ask("www.example.com", stream=True)
    world.answer([], rcode=dns.rcode.NOTIMP, edit=lambda wire: wire[:12], stream=True)
    world.tick(101.0)
    world.tick(102.0)
    [reply] = world.replies()
    assert (reply.rcode(), reply.question) == (dns.rcode.NOTIMP, query.question)


@pytest.mark.parametrize("strip", [False, True])
def test_an_answer_cut_inside_a_record_sends_the_client_to_tcp_and_teaches_nothing(strip):
    world = World(strip=strip)
    query = world.ask("www.example.com", use_edns=0)
    world.ask("www.example.com", use_edns=0)
    world.answer(WWW, edit=lambda wire: wire[:2] + bytes((wire[2] | 2,)) + wire[3:-14])  # 11 are the OPT
    cut, also = world.replies()
    assert (cut.id, cut.answer, cut.question) == (query.id, [], query.question)
    assert cut.flags & also.flags & dns.flags.TC
    assert len(world.plan.caches.of("default/ci")) == 0
    assert world.exchange.counts["broken"] == 0


def test_over_tcp_nothing_is_cut_and_such_an_answer_is_broken():
    world = World(servers=1)
    world.ask("www.example.com", stream=True)
    world.answer(WWW, stream=True, edit=lambda wire: wire[:2] + bytes((wire[2] | 2,)) + wire[3:-3])
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.SERVFAIL]


# -- classes and response codes ---------------------------------------------------------------------------


def _in_class(number):
    def edit(wire):
        """Put every A record of the answer into another class."""
        return wire.replace(b"\xc0\x0c\x00\x01\x00\x01", b"\xc0\x0c\x00\x01\x00" + bytes((number,)))

    return edit


@pytest.mark.parametrize("strip", [False, True])
@pytest.mark.parametrize("number", [3, 4, 254])
def test_addresses_of_another_class_are_neither_learned_nor_stripped(number, strip):
    world = World(strip=strip)
    world.ask("www.example.com")
    private = [("www.example.com.", 60, "IN", "A", "10.1.2.3", "93.184.216.34")]
    sent = []
    world.answer(private, edit=lambda wire: sent.append(_in_class(number)(wire)) or sent[0])
    [(reply, _)] = world.client
    assert reply[2:].lower() == sent[0][2:].lower()
    assert len(world.plan.caches.of("default/ci")) == 0


@pytest.mark.parametrize("rcode", range(1, 11))
def test_what_is_to_be_stripped_is_stripped_whatever_the_response_code_and_nothing_is_learned(rcode):
    world = World(servers=1, strip=True)
    world.ask("www.example.com")
    world.answer([("www.example.com.", 60, "IN", "A", "10.1.2.3", "93.184.216.34")], rcode=rcode)
    [reply] = world.replies()
    assert reply.rcode() == rcode
    assert [rrset.to_text() for rrset in reply.answer] == ["www.example.com. 60 IN A 93.184.216.34"]
    assert len(world.plan.caches.of("default/ci")) == 0


def test_an_answer_to_fall_back_on_is_stripped_too():
    world = World(strip=True, attempt=1.0, timeout=2.0)
    world.ask("www.example.com")
    world.answer([("www.example.com.", 60, "IN", "A", "10.1.2.3")], rcode=dns.rcode.SERVFAIL)
    world.tick(101.0)
    world.tick(102.0)
    [reply] = world.replies()
    assert (reply.rcode(), reply.answer) == (dns.rcode.SERVFAIL, [])


def test_an_answer_to_fall_back_on_that_cannot_be_stripped_is_not_fallen_back_on():
    world = World(strip=True, attempt=1.0, timeout=2.0)
    world.ask("www.example.com")
    world.answer(WWW, rcode=dns.rcode.REFUSED, edit=lambda wire: wire[:-1])
    world.tick(101.0)
    world.tick(102.0)
    assert [(reply.rcode(), reply.answer) for reply in world.replies()] == [(dns.rcode.SERVFAIL, [])]


# -- memory, the end, and what others ask for --------------------------------------------------------------


def test_upstream_seconds_count_each_usable_answer_once():
    world = World()
    for _ in range(3):
        world.ask("a.lookup.test")
    world.answer([], now=100.25)
    world.ask("b.lookup.test")
    world.answer([], rcode=dns.rcode.SERVFAIL, now=100.1)
    assert (sum(world.exchange.upstream_seconds.counts), world.exchange.upstream_seconds.sum) == (1, 0.25)


def test_a_limited_query_has_a_response_event_like_others():
    world = World(queries=1)
    world.ask("a.lookup.test")
    world.ask("b.lookup.test", source=STRICT)
    _, request, response = world.events
    assert isinstance(request, RequestEvent)
    assert request.name == response.name == from_text("b.lookup.test")
    assert (response.endpoint, response.client) == ("default/strict", STRICT)
    assert (response.rcode, response.cause) == (dns.rcode.SERVFAIL, "limit")


def test_events_can_be_switched_off_and_on():
    world = World()
    world.exchange.set_events(None)
    world.ask("a.lookup.test")
    world.answer([])
    world.ask("denied.example.net")
    assert world.events == []
    later = []
    world.exchange.set_events(later)
    world.ask("a.lookup.test")
    world.answer([])
    assert [type(event) for event in later] == [RequestEvent, ResponseEvent]


ALIAS = [
    ("alias.example.com.", 60, "IN", "CNAME", "cdn.example.net."),
    ("cdn.example.net.", 60, "IN", "A", "93.184.216.34"),
]


def _world_with_an_alias():
    world = World(alias_ttl=100)
    world.ask("alias.example.com")
    world.answer(ALIAS, now=100.0)
    world.acknowledge()
    return world


@pytest.mark.parametrize("swapped", [", cnames: true", "alias.example.com"])
def test_an_alias_is_judged_by_the_policy_of_now(swapped):
    world = _world_with_an_alias()
    world.swap(DOCUMENTS)
    world.ask("cdn.example.net", now=150.0)
    assert len(world.log) == 2, "a reload that changes nothing about it leaves it"
    world.swap(DOCUMENTS.replace(swapped, "" if "cnames" in swapped else "other.example.com"))
    world.ask("cdn.example.net", "AAAA", now=150.0)
    assert world.replies()[-1].rcode() == dns.rcode.NXDOMAIN
    assert len(world.log) == 2


def test_other_addresses_of_this_host_have_what_is_in_flight_judged_again():
    world = World()
    world.ask("www.example.com")
    moved, _ = load(
        [("policies.yaml", DOCUMENTS.replace("192.0.2.10,", "192.0.2.11,"))], enforcement="default"
    )
    world.exchange.enforce(InForce(world.policy, moved))
    world.answer(WWW)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.REFUSED]


@pytest.mark.parametrize("ttls", [(2**31 - 1,), (60, 2**31 - 1)])
def test_a_ttl_above_the_maximum_is_shortened_for_the_lease_and_for_the_client(ttls):
    world = World(maximum_ttl=7200)
    chain = [("www.example.com.", 2**31 - 1, "IN", "CNAME", "cdn.example.net.")]
    for records in ([], chain):
        owner = records[0][4] if records else "www.example.com."
        records = records + [
            (owner, ttl, "IN", "A", f"93.184.216.{at}") for at, ttl in enumerate(ttls, 1 + len(records))
        ]
        world.ask("www.example.com")
        world.answer(records)
        world.acknowledge()
        told = dns.message.from_wire(world.client[-1][0], one_rr_per_rrset=True).answer
        assert [each.ttl for each in told] == [min(each[1], 7200) for each in records]
    cache = world.plan.places[world.endpoints.find(CI).key].cache
    name = from_text("www.example.com")
    lookups = [cache.lookup(name, each) for each in cache.addresses(name)]
    assert lookups
    assert all(each.expiry <= 100.1 + 7200 for each in lookups)


def test_a_ttl_with_the_top_bit_goes_out_as_zero():
    def edit(wire):
        return wire.replace(bytes.fromhex("00bc614e"), b"\x80\0\0\1")

    world = World()
    world.ask("www.example.com")
    world.answer([("www.example.com.", 0xBC614E, "IN", "A", "93.184.216.34")], edit=edit)
    [(wire, _)] = world.waiting
    assert b"\x80\0\0\1" not in wire
    assert dns.message.from_wire(wire).answer[0].ttl == 0
