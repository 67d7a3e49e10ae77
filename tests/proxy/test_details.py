"""What the RFCs ask for in the corners: TTLs, failures, EDNS, additional records, letter case, sleep."""

import time

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
from helpers.engine.exchange_world import CI, DOCUMENTS, WWW, Sent, World

from dnsproxy.cache.answers import Answers
from dnsproxy.linux import libc
from dnsproxy.linux.suspend import SleepMeter
from dnsproxy.proxy.own_lookups.lookup import look_up
from dnsproxy.proxy.upstream.servers import Routes, Server, wants_random_case
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as packed

NAME = "www.example.com."


def cached(**settings):
    return World(1, answers=Answers(100), **settings)


def with_records(**sections):
    def edit(wire):
        response = dns.message.from_wire(wire)
        for section, records in sections.items():
            setattr(response, section, [dns.rrset.from_text(*record) for record in records])
        return response.to_wire()

    return edit


def known():
    world = cached()
    world.ask(NAME)
    world.answer(WWW)
    world.acknowledge()
    return world


@pytest.mark.parametrize(
    ("rcode", "section", "data"),
    [(0, "answer", ("TXT", "text")), (3, "authority", ("SOA", "ns. host. 1 2 3 4 2000000000"))],
)
def test_the_maximum_ttl_holds_for_answers_without_addresses(rcode, section, data):
    world = cached(maximum_ttl=500)
    world.ask(NAME, "TXT")
    world.answer([], rcode=rcode, edit=with_records(**{section: [(NAME, 2_000_000_000, "IN", *data)]}))
    world.ask(NAME, "TXT", now=101.0)
    assert [400 < getattr(reply, section)[0].ttl <= 500 for reply in world.replies()] == [True, True]


def seconds_with_a_question(world, start):
    """Ask once a second for two minutes while the server says SERVFAIL."""
    asked = []
    for second in range(120):
        world.log.clear()
        world.ask(NAME, now=start + second)
        if world.log:
            asked.append(second)
            world.answer([], rcode=dns.rcode.SERVFAIL, now=start + second)
    return asked


def test_a_failure_is_cached_for_longer_and_longer_until_an_answer_comes():
    world = cached()
    assert seconds_with_a_question(world, 100.0) == [0, 1, 3, *range(7, 120, 5)]
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.SERVFAIL] * 120
    world.ask(NAME, now=222.0)
    world.answer(WWW, now=222.0)
    world.acknowledge()
    assert world.replies()[-1].answer


def test_a_dead_name_with_a_stale_answer_is_retried_with_back_off():
    world = known()
    assert seconds_with_a_question(world, 200.0) == [0, 1, 2, 4, 8, 15, 28, 53, 78, 103]
    assert all(reply.answer for reply in world.replies())


def test_a_stale_answer_does_not_come_back_through_a_loop_as_a_fresh_one():
    world = known()
    world.ask(NAME, now=200.0)
    channel, sent = world.log[-1]
    loop = Sent()
    world.act(world.exchange.query(sent.to_wire(), CI, loop, "loop", 200.0, stream=False))
    world.ask(NAME, now=200.5)  # This client keeps the flight alive after the first has left.
    world.tick(201.9)
    [(reply, _)] = loop
    world.act(world.exchange.answer(channel, reply, 201.9))
    world.tick(202.4)
    world.acknowledge()
    assert [bool(reply.answer) for reply in world.replies()] == [True] * 3
    assert "own queries come back" in world.exchange.problem
    world.ask(NAME, now=203.0)
    assert (world.exchange.counts["hits"], world.exchange.counts["stale"]) == (0, 3)


def test_a_blank_answer_does_not_erase_the_stale_one():
    world = known()
    for rcode in (dns.rcode.NOERROR, dns.rcode.SERVFAIL):
        world.ask(NAME, now=200.0)
        world.answer([], rcode=rcode, now=200.0)
    assert [bool(reply.answer) for reply in world.replies()] == [True, False, True]


@pytest.mark.parametrize(("kind", "data"), [("SRV", "0 0 443 {}"), ("HTTPS", "1 {}"), ("MX", "1 {}")])
def test_additional_addresses_of_allowed_targets_are_open_before_the_reply(kind, data):
    world = cached()
    targets = ("a.lookup.test.", 60, "IN", kind, data.format(NAME), data.format("denied.example.com."))
    others = [(f"{label}.example.com.", 60, "IN", "A", "93.184.216.66") for label in ("denied", "alias")]
    world.ask("a.lookup.test", kind)
    world.answer([targets], edit=with_records(additional=WWW + others))
    assert not world.client
    assert {key[:4] for keys in world.wanted().values() for key in keys} == {packed("93.184.216.34")}
    world.acknowledge()
    assert len(world.replies()[0].additional) == 3


@pytest.mark.parametrize(("mandatory", "left"), [("ipv4hint", ""), ("alpn,ipv4hint", 'mandatory="alpn" ')])
def test_a_stripped_hint_is_mandatory_no_more(mandatory, left):
    world = World()
    world.ask(NAME, "HTTPS")
    world.answer([(NAME, 60, "IN", "HTTPS", f"1 . mandatory={mandatory} alpn=h2 ipv4hint=127.0.0.1")])
    assert world.replies()[0].answer[0][0].to_text() == f'1 . {left}alpn="h2"'


def test_no_datagram_is_larger_than_our_size():
    world = World()
    world.ask(NAME, "TXT", use_edns=0, payload=4096)
    assert world.log[0][1].payload == 1232
    world.answer([(NAME, 60, "IN", "TXT", *(letter * 250 for letter in "abcdef"))])
    assert world.replies()[0].flags & dns.flags.TC


@pytest.mark.parametrize(
    ("name", "options", "rcode"),
    [
        ("denied.test", {"use_edns": 1}, "BADVERS"),
        ("example.com", {}, "NXDOMAIN"),
        ("example.com", {"want_dnssec": True}, "NOERROR"),
        ("com", {"flags": 0}, "NOERROR"),
        ("denied.com", {"flags": 0}, "NXDOMAIN"),
    ],
)
def test_the_code_of_a_denial(name, options, rcode):
    world = World()
    world.ask(name, **options)
    assert (dns.rcode.to_text(world.replies()[0].rcode()), world.log) == (rcode, [])


@pytest.mark.parametrize("plain", [{"random_case": False}, {"certificate": "dns.example"}])
def test_each_server_gets_the_letter_case_that_it_takes(plain):
    world = World(entropy=lambda size: b"\xff" * size)  # all letters in upper case
    second = world.servers[1] = Server("192.0.2.53", **plain)
    second.udp = [world.channel(second, stream=False)]
    world.flights.set_routes(Routes(world.servers, {}))
    world.ask("Www.example.com")
    world.tick(101.0)
    assert [str(query.question[0].name) for _, query in world.log] == [NAME.upper(), NAME]
    world.answer([], server=1, now=101.1)
    assert str(world.replies()[0].question[0].name) == "Www.example.com."


def test_local_servers_get_no_random_case_unless_the_settings_say_so():
    servers = ("10.89.0.1", "127.0.0.53", "fe80::1%eth0", "192.0.2.1", "10.0.0.53", "192.0.2.53")
    chosen = {"10.0.0.53": True, "192.0.2.53": False}
    assert [server for server in servers if wants_random_case(server, chosen)] == ["192.0.2.1", "10.0.0.53"]


def test_sleep_counts_for_ttls_and_leases():
    world = known()
    world.exchange.age(40, 101.0)
    world.ask(NAME, now=101.0)
    assert (len(world.log), world.replies()[-1].answer[0].ttl <= 19) == (1, True)
    world.exchange.age(3500, 102.0)
    world.ask(NAME, now=102.0)
    assert len(world.log) == 2
    world.collect(103.0)
    assert world.wanted()
    world.collect(203.0)
    assert not world.wanted()


def test_each_sleep_is_measured_once(monkeypatch):
    meter, clock = SleepMeter(), time.clock_gettime
    assert meter.take() == 0
    monkeypatch.setattr(time, "clock_gettime", lambda kind: clock(kind) + 600 * (kind == libc.CLOCK_BOOTTIME))
    assert (meter.take(), meter.take()) == (pytest.approx(600, abs=1), 0)


@pytest.mark.parametrize("mode", ["enforce", "audit"])
def test_our_own_lookups_are_not_logged_or_counted_as_queries(mode):
    world = World(documents=DOCUMENTS.replace("  resolve:", f"  mode: {mode}\n  resolve:"))
    for name in "www.example.com", "unlisted.example.com":
        wire_name = names.from_text(name)
        stand_in = world.exchange.clients.stand_in(world.endpoint(), b"", wire_name, CI)
        look_up(world.exchange, stand_in, wire_name, 1, lambda: 100.0)
    assert world.log
    assert world.events == []
    assert not {"queries", "denied", "audited", "misses"} & world.counted().keys()
