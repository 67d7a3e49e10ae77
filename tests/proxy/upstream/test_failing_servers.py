"""Upstream servers that are late, absent, limit us, lack EDNS, or send our queries back to us."""

import dns.flags
import dns.message
import dns.rcode
import pytest
from helpers.engine.exchange_world import CI, STRANGER, STRICT, WWW, World
from helpers.router.home import document, native, outcome

from dnsproxy.cache.answers import Answers
from dnsproxy.proxy.own_lookups.lookup import look_up
from dnsproxy.proxy.upstream.servers import Routes, Server
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as packed

NAME, PUBLIC = "www.example.com", "93.184.216.34"
UPSTREAM, RED = packed("198.51.100.1"), packed("203.0.113.1")


def cached(servers=1, **settings):
    return World(servers, answers=Answers(100), **settings)


def outcomes(world):
    return [outcome(reply) for reply in world.replies()]


def asked_servers(world):
    return [(world.servers.index(channel.server), channel.stream) for channel, _ in world.log]


def probed(world):
    """Let the first server ignore a query, and return the probe that it gets for that."""
    world.ask(NAME)
    world.tick(101.0)
    world.tick(101.01)
    return world.probes[-1]


# -- health -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rcode", "health", "refusals"),
    [
        (dns.rcode.NXDOMAIN, "ok", 0),
        (dns.rcode.SERVFAIL, "no answer yet", 0),
        (dns.rcode.REFUSED, "no answer yet", 1),
    ],
)
def test_only_an_answer_makes_a_server_ok_and_a_refusal_counts_against_its_pace(rcode, health, refusals):
    world = World(1)
    world.ask(NAME)
    world.answer([], rcode=rcode)
    [server] = world.servers
    assert (server.health, server.pace.sent, server.pace.failed) == (health, 1, refusals)


def test_a_late_server_is_probed_at_intervals_until_it_answers_again():
    world = World(1)
    world.ask("a.lookup.test")
    world.answer([])
    assert world.flights.is_idle
    probed(world)
    world.tick(101.02)
    assert len(world.probes) == 1
    assert world.servers[0].pace.sent == 3, "two queries, and one repetition"
    world.tick(104.0)
    assert len(world.probes) == 2
    assert not world.flights.waiting
    assert not world.flights.is_idle
    world.ask("b.lookup.test", now=104.0)
    world.answer([], now=104.0)
    assert world.flights.is_idle


def test_the_timer_is_started_by_the_first_query_after_a_pause():
    world, starts = World(1), []
    world.flights.on_start = lambda: starts.append(world.flights.waiting)
    world.ask(NAME)
    world.ask("a.lookup.test")
    assert starts == [0]
    assert not world.flights.is_idle
    world.tick(104.0)
    world.ask(NAME, now=105.0)
    assert starts == [0, 0]


def test_only_the_server_that_was_asked_last_is_blamed_for_a_timeout():
    world = World(3, attempt=10.0, timeout=1.0)
    world.ask(NAME)
    world.answer([], rcode=dns.rcode.SERVFAIL)
    world.tick(101.0)
    assert [server.failures for server in world.servers] == [0, 1, 0]


def test_a_flight_takes_no_new_query_after_its_first_one_has_timed_out():
    world = World(1, attempt=10.0, timeout=1.0)
    world.ask(NAME)
    world.ask(NAME, now=100.5)
    world.tick(101.0)
    assert (len(world.log), world.servers[0].failures) == (1, 0)
    world.ask(NAME, now=101.1)
    assert len(world.log) == 2
    assert world.counted() == {"queries": 3, "forwarded": 2, "joined": 1, "timeouts": 1, "failures": 1}


@pytest.mark.parametrize(
    ("options", "is_down", "is_cached"),
    [({}, False, True), ({}, True, False), ({"stream": True}, False, False), ({"at": RED}, False, False)],
    ids=["dead name", "dead server", "over TCP", "own server"],
)
def test_a_timeout_is_cached_only_if_the_name_is_to_blame(options, is_down, is_cached):
    world = cached(attempt=10.0)
    world.configure(dns=DnsSettings(servers=frozenset([RED])))
    world.servers[0].failures = 9 if is_down else 0
    world.ask(NAME, **options)
    world.tick(104.0)
    world.ask(NAME, now=104.1, **options)
    assert len(world.log) == (1 if is_cached else 2)


def test_a_refused_socket_is_not_cached_as_a_dead_name():
    world = cached()
    world.ask(NAME)
    world.lose(world.log[-1][0])
    assert world.servers[0].failures == 1
    world.ask(NAME, now=100.2)
    assert len(world.log) == 2


@pytest.mark.parametrize(("at", "waits"), [(b"", False), (RED, True)])
def test_a_stale_answer_is_given_at_once_only_if_its_own_servers_are_down(at, waits):
    world = cached()
    world.configure(dns=DnsSettings(servers=frozenset([RED])))
    world.ask(NAME, at=at)
    world.answer_last(WWW)
    world.servers[0].failures = 9
    world.ask(NAME, at=at, now=200.0)
    assert len(world.client) == (1 if waits else 2)
    assert len(world.log) == 2, "either way, a server is asked"
    assert world.exchange.counts["misses"] == (2 if waits else 1)


# -- no server yet ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("comes", [True, False])
def test_a_query_waits_a_second_for_a_server_that_resolv_conf_may_get(comes):
    world = World(1)
    world.flights.set_routes(Routes([], {}, awaited="resolv.conf has no server"))
    world.ask(NAME)
    world.tick(100.5)
    assert not world.client
    if comes:
        world.flights.set_routes(Routes(world.servers, {}))
        world.tick(100.6)
        world.answer_last(WWW)
    world.tick(101.0)
    assert outcomes(world) == [PUBLIC if comes else "SERVFAIL"]


def test_a_query_does_not_wait_if_no_server_is_expected_or_its_server_is_unreachable():
    world = World(1)
    world.servers[0].udp = world.servers[0].tcp = []
    for routes in (Routes([], {}), Routes(world.servers, {}, awaited="resolv.conf has no server")):
        world.flights.set_routes(routes)
        world.ask(NAME)
    assert outcomes(world) == ["SERVFAIL"] * 2


@pytest.mark.parametrize("answering", [0, 1])
def test_after_a_reload_both_the_former_and_the_new_server_may_answer(answering):
    world = World(1)
    world.ask(NAME)
    world.add_server(Server("198.51.100.9"))
    world.servers[0].udp = world.servers[0].tcp = []
    world.flights.set_routes(Routes(world.servers[1:], {}))
    world.tick(100.05)
    assert asked_servers(world) == [(0, False), (1, False)]
    world.tick(101.1)
    world.answer(WWW, answering, now=101.5)
    world.acknowledge()
    assert outcomes(world) == [PUBLIC]


# -- connections ------------------------------------------------------------------------------------------


def test_all_servers_get_one_more_round_after_failed_connections():
    world = World(2)
    world.ask(NAME, stream=True)
    while not world.client and len(world.log) < 10:
        world.lose(world.log[-1][0])
    assert asked_servers(world) == [(0, True), (1, True)] * 2
    assert outcomes(world) == ["SERVFAIL"]
    assert world.exchange.counts["retries"] == 3


def test_a_connection_that_has_worked_is_tried_again_once_and_its_server_is_not_blamed():
    world = World(2)
    for server in world.servers:
        del server.tcp[1:]
    world.ask("a.lookup.test", stream=True)
    world.answer_last([])
    world.ask(NAME, stream=True)
    world.lose(world.log[-1][0])
    assert world.servers[0].failures == 0
    world.lose(world.log[-1][0])
    assert asked_servers(world)[1:] == [(0, True), (0, True), (1, True)]


def test_a_udp_socket_that_fails_after_an_answer_leads_to_the_next_server():
    world = World(2)
    world.ask("a.lookup.test")
    world.answer_last([])
    world.ask(NAME)
    world.lose(world.log[-1][0])
    assert asked_servers(world)[1:] == [(0, False), (1, False)]


@pytest.mark.parametrize("answered", [0, 1], ids=["old socket", "new socket"])
def test_after_a_change_of_the_route_an_answer_counts_on_both_sockets(answered):
    world = World(2)
    world.ask("a.lookup.test")
    [(old, _)] = world.log
    old.server.udp.remove(old)
    old.supersede()
    world.tick(100.05)
    assert [channel for channel, _ in world.log] == [old, *old.server.udp]
    channel, query = world.log[answered]
    world.act(world.exchange.answer(channel, dns.message.make_response(query).to_wire(), 103.0))
    assert outcomes(world) == ["NOERROR"]


def test_after_a_change_of_all_routes_the_first_server_is_asked_first():
    world = World(2)
    world.ask(NAME)
    world.tick(101.0)
    for old, _ in world.log:
        old.server.udp.remove(old)
        old.supersede()
    world.tick(101.2)
    assert asked_servers(world)[2:] == [(0, False)]


def test_an_idle_connection_that_closes_is_no_failure():
    world = World(1)
    world.lose(world.servers[0].tcp[0])
    assert world.flights.is_idle


def test_a_question_goes_back_to_udp_at_the_same_server_if_that_has_no_tcp():
    world = World(2)
    world.ask(NAME)
    world.ask(NAME, want_dnssec=True)  # It differs from the first, so it goes over TCP.
    world.lose(world.log[-1][0])
    assert asked_servers(world) == [(0, False), (0, True), (0, False)]


def test_a_server_that_has_declined_a_query_gets_no_retry_and_nothing_during_its_pause():
    world = World(1)
    [server] = world.servers
    server.udp = []
    world.ask(NAME)
    server.declined(100.1, pause=0.5)
    world.ask("a.lookup.test", now=100.2)
    assert outcomes(world) == ["SERVFAIL"]
    world.tick(101.0)
    assert len(world.log) == 1
    world.answer_last(WWW, now=101.05)
    assert outcomes(world) == ["SERVFAIL", PUBLIC], "the server has not declined this query"
    world.ask("b.lookup.test", now=101.1)
    assert len(world.log) == 2


def test_an_encrypted_server_is_not_asked_again_on_a_connection_that_works():
    world = World(1)
    world.servers[0].udp = []
    world.ask(NAME)
    world.ask("a.lookup.test")
    world.answer_last([], now=100.5)
    world.tick(101.0)
    assert len(world.log) == 2


@pytest.mark.parametrize(("declines", "connections"), [(False, 2), (True, 1)])
def test_after_an_ignored_probe_the_next_one_takes_a_new_connection(declines, connections):
    world = World(1)
    [server] = world.servers
    server.udp = []
    server.tcp[0].opened_at = server.tcp[0].heard_at = 50.0
    server.failed(100.0)
    world.tick(100.0)
    if declines:
        server.declined(100.1, pause=0.0)
    world.tick(102.0)
    assert [channel.stream for channel, _ in world.probes] == [True, True]
    assert world.probes[0][0] is server.tcp[0]
    assert len({channel for channel, _ in world.probes}) == connections


def test_a_stray_message_is_not_taken_for_the_answer_to_a_probe():
    world = World(1)
    channel, probe = probed(world)
    reply = dns.message.make_response(probe)
    reply.id ^= 1
    world.exchange.answer(channel, reply.to_wire(), 101.1)
    assert world.servers[0].failures
    reply.id ^= 1
    world.exchange.answer(channel, reply.to_wire(), 101.1)
    assert not world.servers[0].failures


def test_a_connection_that_has_answered_only_a_probe_may_close_without_blame():
    world = World(1)
    [server] = world.servers
    server.udp = []
    del server.tcp[1:]
    server.failed(99.0)
    world.tick(99.0)
    channel, probe = world.probes[-1]
    world.exchange.answer(channel, dns.message.make_response(probe).to_wire(), 99.1)
    world.ask(NAME)
    world.lose(channel)
    assert (server.failures, len(world.log)) == (0, 2)


def test_a_refresh_that_fails_is_not_counted_or_logged_as_a_reply():
    world = cached()
    world.ask(NAME)
    world.answer_last(WWW)
    world.ask(NAME, now=158.0)
    counts, events = world.counted(), len(world.events)
    assert counts["refreshes"] == 1
    world.lose(world.log[-1][0], now=158.1)
    assert (world.counted(), len(world.events)) == (counts, events)


def test_a_malformed_datagram_is_counted_and_asked_for_again_over_tcp():
    world = World(1)
    world.ask(NAME)
    world.answer(WWW, edit=lambda wire: wire[:-1])
    assert (world.exchange.counts["broken"], asked_servers(world)) == (1, [(0, False), (0, True)])


# -- a server without EDNS --------------------------------------------------------------------------------


@pytest.mark.parametrize("rcode", [dns.rcode.FORMERR, dns.rcode.NOTIMP])
@pytest.mark.parametrize("is_strict", [True, False])
def test_a_server_is_asked_once_without_edns_if_we_have_added_that(is_strict, rcode):
    world, limits = World(2), QueryLimits(strict=is_strict)
    world.policy.limit_queries(limits)
    world.configure(dns=DnsSettings(limits=limits))
    world.ask(NAME, use_edns=-1 if is_strict else 0)
    channel, first = world.log[0]
    world.answer_last([], rcode=rcode)
    if is_strict:
        assert (asked_servers(world)[-1], world.log[-1][1].edns) == ((0, False), -1)
        repeated_error = dns.message.make_response(first)
        repeated_error.set_rcode(rcode)
        assert world.exchange.answer(channel, repeated_error.to_wire(), 100.1) is None
        world.answer_last([], rcode=rcode)
    assert asked_servers(world)[-1] == (1, False)
    assert world.exchange.counts["retries"] == len(world.log) - 1


@pytest.mark.parametrize("source", [CI, b""], ids=["learned", "for the daemon"])
def test_our_own_lookup_is_asked_again_without_edns(source):
    world, answers, name = World(1), [], names.from_text(NAME)
    stand_in = world.exchange.clients.stand_in(world.endpoint(), b"", name, source)
    look_up(world.exchange, stand_in, name, 1, lambda: 100.0, answers.append)
    world.answer_last([], rcode=dns.rcode.FORMERR)
    assert [query.edns for _, query in world.log] == [0, -1]
    world.answer_last(WWW)
    assert [outcome(dns.message.from_wire(wire)) for wire in answers] == [PUBLIC]


@pytest.mark.parametrize(
    "records",
    [WWW, [(f"{NAME}.", 60, "IN", "CNAME", "cdn.test."), ("cdn.test.", 60, "IN", "A", PUBLIC)]],
    ids=["address", "alias"],
)
@pytest.mark.parametrize(("rcode", "questions"), [(dns.rcode.NOERROR, 1), (dns.rcode.BADVERS, 2)])
def test_an_answer_with_an_extended_error_code_is_not_cached(records, rcode, questions):
    world = cached()
    world.ask(NAME, use_edns=0)
    world.answer_last(records, rcode=rcode)
    world.ask(NAME, use_edns=0, now=101.0)
    assert len(world.log) == questions


def test_the_answer_of_an_earlier_server_counts_after_the_next_one_is_asked_without_edns():
    world, limits = World(2), QueryLimits(strict=True)
    world.policy.limit_queries(limits)
    world.configure(dns=DnsSettings(limits=limits))
    world.ask("a.lookup.test")
    world.tick(101.0)
    world.answer([], server=1, rcode=dns.rcode.FORMERR, now=101.1)
    world.answer([("a.lookup.test.", 60, "IN", "A", PUBLIC)], server=0, now=101.2)
    assert outcomes(world) == [PUBLIC]


# -- loops ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("server_address", "sender", "is_certain"),
    [
        ("198.51.100.1", "198.51.100.1", True),
        ("127.0.0.53", "127.0.0.1", True),
        ("127.0.0.53", "192.0.2.10", False),
        ("198.51.100.1", "127.0.0.1", False),
    ],
)
def test_a_server_that_forwards_our_probe_to_us_gets_no_reply_and_is_reported(
    server_address, sender, is_certain
):
    world = World(1)
    [server] = world.servers
    server.address = server_address
    probed(world)
    world.ask(".", "NS", packed(sender))
    world.ask("example.org", "SOA", packed(sender))
    assert (server.may_loop, world.exchange.problem) == (False, "")

    replies, questions = len(world.client), len(world.log)
    world.ask(".", "SOA", packed(sender))
    assert (server.may_loop, server.test_result) == (True, "loop")
    assert ((len(world.client), len(world.log)) == (replies, questions)) == is_certain
    assert (f"the queries of {server_address}:53 come back" in world.exchange.problem) == is_certain
    assert world.exchange.counts["looped"] == is_certain


@pytest.mark.parametrize(("failures", "is_tested"), [(0, False), (1, False), (0, True)])
def test_a_question_for_the_root_shows_a_loop_only_while_a_probe_is_out(failures, is_tested):
    world = World(1)
    world.servers[0].failures, world.servers[0].is_tested = failures, is_tested
    world.ask(".", "SOA", UPSTREAM)
    assert bool(world.exchange.problem) == is_tested


def test_an_answer_that_may_be_our_own_does_not_end_the_loop_of_a_server():
    world = World(1)
    probed(world)
    world.ask(".", "SOA", UPSTREAM)
    world.answer_last(WWW, now=101.1)
    assert "come back" in world.exchange.problem


@pytest.mark.parametrize("source", [CI, STRANGER])
def test_our_own_query_shows_a_loop_until_real_answers_come(source):
    world = World(1)
    world.ask(NAME)
    world.ask("denied.example.net")
    assert not world.exchange.problem
    world.receive(world.log[-1][1].to_wire(), source)
    assert world.exchange.counts["looped"] == 1

    for rcode in (dns.rcode.SERVFAIL, dns.rcode.SERVFAIL, dns.rcode.NOERROR, dns.rcode.NOERROR):
        assert "own queries come back" in world.exchange.problem
        world.ask("a.lookup.test")
        world.answer_last([], rcode=rcode)
    assert not world.exchange.problem


def test_a_loop_is_noticed_if_the_query_comes_back_from_an_endpoint_that_may_not_ask_it():
    free = document("Endpoint", "free", addresses=["192.0.2.10"])
    restricted = document("Endpoint", "ci", addresses=["192.0.2.20"]) + native("ci", "other.test")
    world = cached(documents=free + restricted)
    world.ask(NAME)
    own = world.log[-1][1].to_wire()
    for count in (1, 2):
        world.receive(own, STRICT)
        assert world.exchange.counts["looped"] == count
    assert world.exchange.ready([(own, STRICT, "peer")], 100.0)[0]
    assert world.exchange.counts["looped"] == 3


def test_our_own_query_is_recognised_over_tcp_but_not_across_transports():
    world = World(1)
    world.ask(NAME, stream=True)
    own = world.log[-1][1].to_wire()
    world.receive(own, stream=True)
    assert len(world.log) == 1
    world.receive(own)
    assert asked_servers(world) == [(0, True), (0, False)]


def test_our_own_refresh_does_not_get_the_stale_answer():
    world = cached()
    world.ask(NAME)
    world.answer_last(WWW)
    world.servers[0].failures = 9
    world.ask(NAME, now=200.0)
    assert (len(world.client), len(world.log)) == (2, 2)
    world.receive(world.log[-1][1].to_wire(), now=200.1)
    assert len(world.client) == 2
