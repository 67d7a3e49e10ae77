"""Answers from the cache: when they are given, to whom, for how long, and what makes room for others."""

from __future__ import annotations

from itertools import pairwise

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
from helpers.engine.exchange_world import APART, CI, DOCUMENTS, NARROWER, OTHER, STRICT, WWW, World
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.cache.answers import (
    ANSWER,
    PACKET_RENEW_AT,
    RETRY,
    SILENCE,
    STEP,
    Answers,
    Packets,
    at_server,
    packet_of,
    renewed,
)
from dnsproxy.proxy.queries import Client, Query
from dnsproxy.wire import message
from dnsproxy.wire.addresses import from_text as packed
from dnsproxy.wire.names import from_text

NAME = "www.example.com"
SOA = ("example.com.", 300, "IN", "SOA", "ns.example.com. host.example.com. 1 2 3 4 60")
TWO = [(NAME + ".", 60, "IN", "A", "93.184.216.34", "93.184.216.35")]


class Cached(World):
    """A world with caches. A listener looks into the packet cache first."""

    def __init__(self, answers=1000, stale=86_400, **settings):
        super().__init__(answers=Answers(answers, stale=stale), **settings)
        self.exchange.set_events(None)  # as in the program, if nobody looks
        self.ready = 0  # replies from the packet cache

    def ask(self, text, qtype="A", source=CI, now=100.0, *, stream=False, **options):
        query = dns.message.make_query(text, qtype, **options)
        wire = query.to_wire()
        replies = self.exchange.ready([(wire, source, "peer")], now, stream=stream)[0]
        if replies:
            self.ready += 1
            self.client.append((replies[0], "peer"))
        else:
            self.act(self.exchange.query(wire, source, self.client, "peer", now, stream=stream))
        return query

    def answer(self, records, *more, authority=(), now=100.0, **options):
        """Answer the last question, and have the kernel take the addresses."""

        def edit(wire):
            response = dns.message.from_wire(wire)
            response.authority = [dns.rrset.from_text(*record) for record in authority]
            return response.to_wire(max_size=65_535)

        options = {"edit": edit} | options if authority else options
        super().answer(records, *more, now=now, **options)
        self.acknowledge()

    def known(self, records=WWW, text=NAME, qtype="A", now=100.0, **options):
        """Return this world after a client has asked for a name and got the answer."""
        self.ask(text, qtype, now=now)
        self.answer(records, now=now, **options)
        self.log.clear()
        self.client.clear()
        return self

    def reply(self):
        """Return the last reply; nothing may have gone to a server for it."""
        assert self.log == []
        return self.replies()[-1]


def test_a_known_name_is_answered_without_a_server_and_its_ttl_counts_down():
    world = Cached().known()
    for now in (100.0, 110.5, 130.0):
        query = world.ask(NAME, now=now)
        reply = world.reply()
        assert (reply.id, reply.question) == (query.id, query.question)
        assert reply.answer[0].to_rdataset() == dns.rrset.from_text(*WWW[0]).to_rdataset()
        assert 160 - now - 6 < reply.answer[0].ttl <= 160 - now
    world.ask(NAME, now=159.5)
    assert len(world.log) == 1, "less than a second is left"


def test_a_query_that_repeats_gets_its_reply_from_the_packet_cache():
    world = Cached().known()
    for now in (101.0, 101.5, 105.9, 106.1, 110.9, 130.0, 152.9, 158.0):
        world.ask(NAME, now=now)
        assert 160 - now - 6 < world.replies()[-1].answer[0].ttl <= 160 - now
    assert (world.ready, world.exchange.counts["hits"]) == (6, 8)


@pytest.mark.parametrize(
    "options",
    [
        {"use_edns": 0, "options": [dns.edns.GenericOption(10, b"12345678")]},
        {"use_edns": 0, "options": [dns.edns.GenericOption(12, bytes(20))]},
    ],
)
def test_cookies_and_padding_get_known_answers_from_the_packet_cache(options):
    world = Cached()
    world.ask(NAME, **options)
    [(_, asked)] = world.log
    assert (asked.edns, asked.options) == (0, ()), "otherwise the server sends a cookie, and the cache none"
    world.known()
    for _ in range(2):
        world.ask(NAME, **options)
        reply = world.reply()
        assert (reply.edns, reply.options, len(reply.answer)) == (0, (), 1)
    assert world.ready == 1


def test_each_client_gets_its_own_letter_case():
    world = Cached().known()
    for text in ("wWw.Example.com", "www.eXAMPLE.com"):
        query = world.ask(text)
        assert str(world.reply().question[0].name) == str(query.question[0].name)


def test_udp_and_tcp_share_answers_and_the_size_of_the_client_decides():
    many = [("a.lookup.test.", 60, "IN", "TXT", *(f'"{letter * 200}"' for letter in "abcd"))]
    world = Cached()
    world.ask("a.lookup.test", "TXT", stream=True)
    world.answer(many, stream=True)
    world.log.clear()
    for options, whole in (({}, False), ({"use_edns": 0, "payload": 1232}, True), ({"stream": True}, True)):
        world.ask("a.lookup.test", "TXT", **options)
        reply = world.reply()
        assert (len(reply.answer[0]), bool(reply.flags & dns.flags.TC)) == (4 if whole else 2, not whole)


@pytest.mark.parametrize(
    "options",
    [
        {"want_dnssec": True},
        {"flags": dns.flags.RD | dns.flags.CD},
        {"flags": dns.flags.RD | dns.flags.AD},
        {"flags": 0},
        {"use_edns": 0, "options": [dns.edns.ECSOption("198.51.100.0", 24)]},
    ],
)
def test_each_bit_and_option_that_can_change_an_answer_has_its_own(options):
    # Only the options of a client that may ask for every name are forwarded.
    world = Cached(documents=DOCUMENTS.replace('"*.lookup.test"', '"*"')).known()
    world.ask(NAME, **options)
    assert len(world.log) == 1
    world.answer(WWW)
    world.log.clear()
    world.ask(NAME, **options)
    assert len(world.reply().answer) == 1


def test_the_order_of_addresses_changes_from_reply_to_reply():
    world = Cached().known(TWO)
    for _ in range(64):
        world.ask(NAME)
        assert world.reply().answer[0].to_rdataset() == dns.rrset.from_text(*TWO[0]).to_rdataset()
    assert len({wire[-4:] for wire, _ in world.client}) == 2, "the last address"
    assert world.ready == 63


@pytest.mark.parametrize(
    ("rcode", "authority", "ttl"),
    [
        (dns.rcode.NXDOMAIN, [SOA], 60),
        (dns.rcode.NOERROR, [SOA], 60),
        (dns.rcode.NOERROR, [("example.com.", 300, "IN", "NS", "ns.example.com.")], 0),
        (dns.rcode.NXDOMAIN, [], 0),
        (dns.rcode.REFUSED, [SOA], 0),
    ],
)
def test_a_negative_answer_is_kept_as_long_as_its_soa_record_says(rcode, authority, ttl):
    world = Cached(servers=1).known([], rcode=rcode, authority=authority)
    world.ask(NAME, now=100 + ttl / 2)
    assert len(world.log) == (not ttl)
    if ttl:
        assert world.reply().authority[0].ttl <= 30
        world.ask(NAME, now=100.0 + ttl)
        assert len(world.log) == 1


def test_a_truncated_answer_is_not_kept():
    world = Cached().known(edit=lambda wire: wire[:2] + bytes((wire[2] | 2,)) + wire[3:])
    world.ask(NAME)
    assert len(world.log) == 1


def test_a_large_answer_is_not_kept_because_each_query_for_it_would_take_long():
    addresses = [f"93.184.{number // 250}.{number % 250}" for number in range(150)]
    world = Cached().known([(NAME + ".", 60, "IN", "A", *addresses)])
    assert len(world.exchange.answers) == 0


def test_another_client_gets_only_names_that_its_policy_allows_and_waits_for_its_own_sets():
    world = Cached(documents=DOCUMENTS.replace(*APART) + OTHER).known()
    world.ask(NAME, source=STRICT)
    assert world.client == []
    [(_, hold)] = world.waiting
    assert {element.spec.name for element in hold.elements} == {"ep.default.strict.port4"}
    world.acknowledge()
    assert len(world.reply().answer) == 1
    world.swap(NARROWER)
    world.ask(NAME)
    assert world.reply().rcode() == dns.rcode.NXDOMAIN


def test_no_reply_leaves_while_its_address_is_not_in_the_set():
    world = Cached().known()
    world.ask(NAME)
    world.ask(NAME)
    assert (len(world.client), world.ready) == (2, 1)
    spec, key = next(world.plan.kernel.elements())
    world.plan.kernel.withdraw(spec, key)
    world.ask(NAME)
    assert (len(world.client), len(world.waiting)) == (2, 1)
    world.acknowledge()
    world.ask(NAME)
    world.plan.kernel.doubt()
    world.ask(NAME)
    assert (len(world.client), len(world.waiting)) == (4, 1)


def test_the_lease_of_an_address_outlives_the_ttl_in_every_reply():
    world = Cached()
    world.caches.of("default/ci").minimum_ttl = 0
    world.known()
    for now in (101.0, 105.0, 130.0, 134.9):
        world.ask(NAME, now=now)
        [record] = world.caches.of("default/ci").records_of(b"\3www\7example\3com\0")
        assert record.lookup.expiry >= now + world.reply().answer[0].ttl


def test_no_reply_outlives_a_lease_that_ended_to_make_room():
    world = Cached().known()
    cache = world.caches.of("default/ci")
    cache.max_names = 1
    world.ask(NAME)
    world.ask("a.lookup.test")
    world.answer([("a.lookup.test.", 60, "IN", "A", "93.184.216.35")])
    assert not cache.records_of(from_text(NAME))
    world.ask(NAME)
    assert cache.records_of(from_text(NAME))


def test_events_tell_of_each_answer_from_the_cache():
    world = Cached().known()
    world.exchange.set_events(world.events)
    world.events.clear()
    for now in (101.0, 102.0, 103.0):
        world.ask(NAME, now=now)
    assert world.ready == 2
    requests, responses = world.events[::2], world.events[1::2]
    assert [event.at for event in requests] == [event.at for event in responses] == [101.0, 102.0, 103.0]
    assert {event[1:] for event in requests} == {requests[0][1:]}
    assert {event[1:] for event in responses} == {responses[0][1:]}
    assert (responses[0].server, responses[0].outcome) == ("cache", "allowed")


# -- stale answers and refreshes ----------------------------------------------------------------------------


def is_stale(reply):
    return [record.ttl for record in reply.answer] == [30]


def test_a_stale_answer_serves_after_some_patience_and_at_once_while_the_name_is_known_to_be_silent():
    world = Cached().known()
    world.ask(NAME, now=200.0, use_edns=0)
    world.tick(201.7)
    assert world.client == []
    world.tick(201.8)
    [reply] = world.replies()
    assert is_stale(reply)
    assert [option.code for option in reply.options] == [dns.edns.EDECode.STALE_ANSWER]
    world.ask(NAME, now=202.0)
    assert is_stale(world.replies()[-1])


def test_a_stale_answer_serves_if_the_servers_answer_with_errors():
    world = Cached(servers=1).known()
    world.ask(NAME, now=200.0)
    world.answer([], rcode=dns.rcode.SERVFAIL, now=200.1)
    assert is_stale(world.replies()[-1])


def test_a_client_with_too_many_queries_brings_no_stale_answer_to_others():
    world = Cached(queries=3).known()
    for text in ("a.lookup.test", "b.lookup.test", NAME):
        world.ask(text, now=200.0)
    assert is_stale(world.replies()[-1])
    world.ask(NAME, now=200.1, source=STRICT)
    assert world.exchange.counts["stale"] == 1


def test_a_stale_answer_is_at_most_a_day_old():
    world = Cached(servers=1).known()
    for now, stale in ((160.0 + 86_300, True), (160.0 + 86_401, False)):
        world.ask(NAME, now=now)
        world.tick(now + 5)
        assert bool(world.replies()[-1].answer) == stale


def test_an_answer_that_must_not_be_kept_ends_the_one_before():
    world = Cached().known()
    world.ask(NAME, now=200.0)
    world.answer([(NAME + ".", 0, "IN", "A", "93.184.216.99")], now=200.0)
    world.ask(NAME, now=201.0)
    world.tick(203.0)
    assert len(world.client) == 1, "no stale answer with the former address"
    world.answer(WWW, now=203.1, server=1)
    world.ask(NAME, now=204.0)
    assert len(world.client) == 3


def test_without_stale_answers_a_query_fails_if_no_server_answers():
    world = Cached(stale=0).known()
    for now in (159.5, 200.0):
        world.ask(NAME, now=now)
        world.tick(now + 2)
        assert world.client == []
        world.tick(now + 4)
        assert world.replies()[0].rcode() == dns.rcode.SERVFAIL
        world.client.clear()


def test_without_answers_every_query_goes_to_a_server():
    world = Cached(answers=0).known()
    for _ in range(2):
        world.ask(NAME)
        world.answer(WWW)
    assert (len(world.log), world.ready) == (2, 0)


def test_a_name_in_use_is_refreshed_once_before_its_end_and_nobody_waits():
    world = Cached().known()
    world.ask(NAME, now=150.0)
    assert world.log == []
    for now in (155.0, 156.0):
        world.ask(NAME, now=now)
    assert (len(world.log), len(world.client)) == (1, 3)
    applied = dict(world.plan.kernel.applied)
    world.answer([(NAME + ".", 60, "IN", "A", "93.184.216.99")], now=156.0)
    assert (len(world.client), world.waiting, world.plan.kernel.applied) == (3, [], applied)
    world.ask(NAME, now=170.0)
    world.acknowledge()
    assert [str(each) for each in world.replies()[-1].answer[0]] == ["93.184.216.99"]


def test_no_client_takes_the_places_in_which_the_answers_of_others_are_refreshed():
    world = Cached(servers=1, queries=600).known()
    names = [f"n{number}.lookup.test" for number in range(400)]
    for text in names:
        world.known([(text + ".", 60, "IN", "A", "93.184.216.34")], text)
    for text in (*names, NAME):  # all of them are known to be silent
        world.exchange.answers.note_silence(from_text(text) + b"\0\1\0\1\1\0", 200.0)
    for text in (*names, NAME):
        world.ask(text, now=201.0)
    world.log.clear()
    world.ask(NAME, now=201.1, source=STRICT)
    world.answer(WWW, now=201.2)
    world.ask(NAME, now=201.3, source=STRICT)
    assert not is_stale(world.replies()[-1])


def test_other_servers_make_an_answer_stale():
    world = Cached().known()
    world.exchange.answers.outdate(120.0)
    world.ask(NAME, now=121.0)
    assert (len(world.log), world.client) == (1, [])
    world.tick(123.0)
    assert is_stale(world.replies()[-1])


@pytest.mark.exhaustive
def test_all_servers_are_silent_for_a_day_and_then_return():
    """No known name fails, and the first fresh answer comes within a second."""
    world = Cached().known()
    back = 86_500.0
    for now in (*range(151, 160), *range(160, int(back) - 20, 60)):
        world.ask(NAME, now=now)
        for wait in (0.7, 1.0, 1.8, 2.5):
            world.tick(now + wait)
    assert {reply.rcode() for reply in world.replies()} == {dns.rcode.NOERROR}
    now = back - 20
    while now < back + 1:
        before = len(world.log)
        world.ask(NAME, now=now)
        world.tick(now)
        if now >= back and len(world.log) > before:
            world.answer(WWW, server=world.servers.index(world.log[-1][0].server), now=now)
            break
        now += 0.05
    assert now < back + 1
    world.ask(NAME, now=now)
    assert not is_stale(world.replies()[-1])
    assert {reply.rcode() for reply in world.replies()} == {dns.rcode.NOERROR}


# -- the caches by themselves -------------------------------------------------------------------------------


def query(number, endpoint):
    view = type("View", (), {"endpoint": type("Endpoint", (), {"key": endpoint})})
    wire = dns.message.make_query(f"n{number}.example.com", "A").to_wire()
    client = Client(b"", stream=False, force=None, view=view)
    return Query(wire, len(wire), b"", b"", None, client, None, None, 1.0, key=b"%d" % number)


def answer_to(asked, size=1):
    response = dns.message.make_response(dns.message.from_wire(asked.wire))
    name = response.question[0].name
    response.answer = [
        dns.rrset.from_text(
            name, 60, "IN", "TXT" if size > 1 else "A", "x" * 200 if size > 1 else "93.184.216.34"
        )
    ]
    return response.to_wire()


def test_a_client_with_many_answers_pushes_out_its_own():
    answers = Answers(100)
    for number in range(10):
        asked = query(number, "default/quiet")
        answers.keep(asked, answer_to(asked), 1.0)
    for number in range(10, 1000):
        asked = query(number, "default/loud")
        answers.keep(asked, answer_to(asked), 1.0)
    assert len(answers) <= 100
    assert all(answers.find(b"%d" % number, 2.0) for number in (*range(10), 999))


def kept(answers, number=0, now=1.0, edit=lambda wire: wire, endpoint="default/ci", server=b""):
    """Ask a question at `now`, give the cache an answer with a TTL of 60, and return the key."""
    asked = query(number, endpoint)
    asked.started = now
    asked.key = message.question_key(asked.wire, asked.end, from_text(f"n{number}.example.com"))
    if server:
        asked.key = at_server(server, asked.key)
    answers.keep(asked, edit(answer_to(asked)), now)
    return asked.key


def as_servfail(wire):
    return wire[:3] + bytes([dns.rcode.SERVFAIL]) + wire[4:]


def as_truncated(wire):
    return wire[:2] + bytes([wire[2] | message.TRUNCATED]) + wire[3:]


def with_ttl(ttl):
    return lambda wire: wire[:-10] + ttl.to_bytes(4) + wire[-6:]


def test_a_suspend_ages_the_answers_from_before_it_and_no_later_ones():
    answers = Answers(10)
    before = kept(answers, 0)
    answers.age(20.0)
    after = kept(answers, 1)
    assert [answers.find(key, 11.0).left for key in (before, after)] == [30.0, 50.0]


@pytest.mark.parametrize("suspended", [0.0, 20.0])
def test_after_a_change_of_servers_only_answers_to_later_questions_are_fresh(suspended):
    answers = Answers(10)
    answers.age(suspended)
    expired, former = kept(answers, 0, now=-100.0), kept(answers, 1, now=1.0)
    answers.outdate(5.0)
    late, later = kept(answers, 2, now=4.0), kept(answers, 3, now=6.0)
    assert answers.find(late, 7.0) is None
    assert [answers.find(key, 7.0).left for key in (expired, former, later)] == [-47.0, -2.0, 59.0]


@pytest.mark.parametrize(
    "event",
    [
        pytest.param(kept, id="an answer"),
        pytest.param(lambda answers: answers.outdate(1.0), id="other servers"),
        pytest.param(lambda answers: answers.age(1.0), id="a suspend"),
        pytest.param(lambda answers: list(answers.forget(lambda name: True)), id="cache clean"),
    ],
)
def test_a_failure_is_remembered_until(event):
    answers = Answers(10)
    key = kept(answers, edit=as_servfail)
    assert answers.failures.reason(key, 1.0) is not None
    event(answers)
    assert answers.failures.reason(key, 1.0) is None


def test_a_truncated_answer_leaves_the_former_one_and_takes_no_room_itself():
    answers = Answers(10)
    key = kept(answers, 0)
    kept(answers, 0, edit=as_truncated)
    kept(answers, 1, edit=as_truncated)
    assert (answers.find(key, 1.0).left, len(answers)) == (60.0, 1)


def test_the_answer_to_a_query_without_a_key_is_not_kept():
    answers, asked = Answers(10), query(0, "default/ci")
    asked.key = b""
    answers.keep(asked, answer_to(asked), 1.0)
    assert len(answers) == 0


def test_without_stale_answers_the_last_second_of_an_answer_does_not_count():
    answers = Answers(10, stale=0)
    key = kept(answers)
    assert (answers.find(key, 60.0).left, answers.find(key, 60.5)) == (1.0, None)


@pytest.mark.parametrize(("ttl", "margin"), [(8, 2), (60, 7), (600, 60)])
def test_each_answer_is_refreshed_once_shortly_before_its_end(ttl, margin):
    answers = Answers(10)
    for start in (0.0, 1000.0):
        key = kept(answers, now=start, edit=with_ttl(ttl))
        times = [start + ttl - margin + offset for offset in (-0.1, 0.1, 0.2)]
        assert [answers.may_refresh(key, answers.find(key, now), now) for now in times] == [
            False,
            True,
            False,
        ]


@pytest.mark.parametrize(("back_off", "pauses"), [(False, [1] * 7), (True, [1, 2, 4, 7, 13, 25, 25])])
def test_a_stale_answer_is_asked_for_again_after_pauses(back_off, pauses):
    answers = Answers(10)
    key, asked = kept(answers), []
    for now in range(100, 200):
        answers.note_silence(key, now)
        if answers.may_refresh(key, answers.find(key, now), now, back_off=back_off):
            asked.append(now)
    assert [later - earlier for earlier, later in pairwise(asked)][:7] == pauses
    now = asked[-1] + RETRY + 0.1
    assert answers.may_refresh(key, answers.find(key, now), now), "an outage ends the back-off"
    assert answers.may_refresh(key, answers.find(key, now), now + 1, back_off=True), "it begins anew"


def test_a_question_is_silent_for_a_while_or_until_its_answer_comes_or_is_dropped():
    answers = Answers(10)
    keys = [kept(answers, number) for number in range(3)]
    for key in keys:
        answers.note_silence(key, 100.0)
    kept(answers, 0, now=101.0)
    list(answers.forget(from_text("n1.example.com").__eq__))
    assert [answers.is_silent(key, 102.0) for key in keys] == [False, False, True]
    assert not answers.is_silent(keys[2], 100.0 + SILENCE)


def test_forgetting_a_name_drops_its_answers_of_all_servers_and_frees_their_room():
    answers = Answers(10)
    other = kept(answers, 1)
    octets = answers.octets
    for server in (b"", packed("192.0.2.53"), packed("2001:db8::53")) * 2:
        kept(answers, 0, server=server)
    list(answers.forget(from_text("n0.example.com").__eq__))
    assert (len(answers), answers.octets) == (1, octets)
    assert answers.find(other, 1.0)


def test_an_answer_that_was_forgotten_and_came_again_counts_as_new():
    answers = Answers(2)
    first, second = kept(answers, 0), kept(answers, 1)
    list(answers.forget(from_text("n0.example.com").__eq__))
    kept(answers, 0)
    kept(answers, 2)
    assert [bool(answers.find(key, 1.0)) for key in (first, second)] == [True, False]


def test_a_cleanup_pauses_and_answers_may_be_evicted_meanwhile():
    answers, asked = Answers(STEP + 10), query(0, "default/ci")
    answer = answer_to(asked)

    def keep(numbers):
        for number in numbers:
            asked.key = b"%d" % number
            answers.keep(asked, answer, 1.0)

    keep(range(STEP + 10))
    cleanup = answers.drop_expired(10.0**6)
    next(cleanup)
    assert len(answers) == 10
    keep(range(2 * STEP, 4 * STEP))
    assert list(cleanup) == []
    assert STEP < len(answers) <= STEP + 10


def test_large_answers_are_limited_by_their_octets():
    def with_100_records(wire):
        return wire[:7] + bytes([100]) + wire[8:] + wire[-16:] * 99

    answers = Answers(10)
    for number in range(10):
        kept(answers, number, edit=with_100_records)
    assert (len(answers), answers.octets <= 10 * ANSWER) == (3, True)


def test_replaced_and_dropped_replies_leave_room_for_others():
    packets, packet = Packets(), packet_of([b"ID"], 0.0, 0.0, ())
    packets.most = 4
    removed, emptied, staying = map(packets.of, ("default/removed", "default/emptied", "default/staying"))
    packets.put(removed, b"0", packet)
    packets.put(emptied, b"0", packet)
    packets.forget("default/removed")
    emptied.clear()
    for number in (0, 1, 2, 2, 2, 2, 2, 3):
        packets.put(staying, b"%d" % number, packet)
    assert (len(removed), len(staying)) == (0, 4)


def test_the_packet_caches_have_a_limit_and_the_largest_makes_room():
    packets, packet = Packets(), packet_of([b"ID"], 0.0, 0.0, ())
    packets.most = 8
    loud, quiet = map(packets.of, ("default/loud", "default/quiet"))
    packets.put(quiet, b"0", packet)
    for number in range(100):
        packets.put(loud, b"%d" % number, packet)
        assert len(loud) <= 7
    assert len(quiet) == 1
    packets.clear()
    assert not quiet


def test_a_renewed_packet_has_no_more_orders_than_the_cache_has_counted():
    query = dns.message.make_query("www.example.com", "A", use_edns=False)
    reply = dns.message.make_response(query)
    reply.answer = [
        dns.rrset.from_text("www.example.com.", 600, "IN", "A", *(f"93.184.216.{n}" for n in range(3)))
    ]
    wire = reply.to_wire()
    for orders in ([wire], [wire, wire[:-1] + b"x"]):
        packet = renewed(packet_of(orders, 0.0, 600.0, ()), query.to_wire(), 1.0)
        assert len({*packet[:4]}) == len(orders)


@pytest.mark.parametrize("use_edns", [False, 0])
@pytest.mark.parametrize(("left", "life"), [(3200, 100), (64, 5)])
def test_a_renewed_reply_has_the_ttl_that_is_left_when_it_is_renewed_again(use_edns, left, life):
    query = dns.message.make_query(NAME, "A", use_edns=use_edns)
    reply = dns.message.make_response(query)
    reply.answer = [dns.rrset.from_text(*WWW[0])]
    packet = packet_of([reply.to_wire()], 0.0, 10.0 + left, ())
    newer = renewed(packet, query.to_wire(), 10.0)
    wire, renew_at = newer[0], newer[PACKET_RENEW_AT]
    assert (dns.message.from_wire(b"ID" + wire).answer[0].ttl, renew_at) == (left - life, 10.0 + life)
    with_events = packet_of([reply.to_wire()], 0.0, 10.0 + left, ("an event with the old TTL",))
    assert renewed(with_events, query.to_wire(), 10.0) is None


@pytest.mark.parametrize("server", [b"", packed("192.0.2.53")])
def test_an_answer_for_addresses_is_kept_without_its_authority_section(server):
    def with_authority(wire):
        response = dns.message.from_wire(wire)
        response.authority = [dns.rrset.from_text("example.com.", 300, "IN", "NS", "ns.example.com.")]
        return response.to_wire()

    answers = Answers(10)
    bare, full = kept(answers, 0, server=server), kept(answers, 1, edit=with_authority, server=server)
    assert answers.find(full, 1.0).octets == answers.find(bare, 1.0).octets


def test_large_replies_take_the_room_of_several():
    packets = Packets()
    large = packet_of([b"%d" % turn * 1000 for turn in range(4)], 0.0, 0.0, ())
    packets.most = 100
    replies = packets.of("default/loud")
    for number in range(1000):
        packets.put(replies, b"%d" % (number // 2), large)
        assert len(replies) <= 26


# -- a plain specification ----------------------------------------------------------------------------------

NAMES = ("www.example.com", "inside.example.com", "a.lookup.test", "denied.example.net")
WHO = {CI: "ci", STRICT: "strict"}
WIDE = DOCUMENTS.replace(*APART) + OTHER
SPELLINGS = st.sampled_from((str.lower, str.upper, str.title))
COOKIES = st.none() | st.binary(min_size=8, max_size=8)
STEPS = st.one_of(
    st.tuples(
        st.just("ask"),
        st.sampled_from((CI, STRICT)),
        st.sampled_from(NAMES),
        st.booleans(),
        SPELLINGS,
        COOKIES,
    ),
    st.tuples(st.just("answer"), st.integers(0, 3), st.sampled_from((1, 5, 20, 300))),
    st.tuples(st.just("wait"), st.sampled_from((0.9, 2.0, 6.0, 60.0, 4000.0))),
    st.tuples(st.sampled_from(("clean", "widen", "narrow", "withdraw", "doubt", "outdate", "collect"))),
)


class Model:
    """Two clients, a server that changes its mind, and a list of everything that it has said."""

    def __init__(self):
        self.world = Cached(servers=1, documents=WIDE)
        self.exchange, self.kernel = self.world.exchange, self.world.plan.kernel
        self.now = 100.0
        self.said = {name: [] for name in NAMES}  # (address, when it ends)
        self.fresh, self.outdated = {}, 0.0  # name -> when the kept answer ends
        self.asked = {"ci": set(), "strict": set()}

    def ask(self, source, text, stream, spell=str.lower, cookie=None):
        options = cookie and [dns.edns.GenericOption(10, cookie)]
        wire = dns.message.make_query(spell(text), "A", options=options).to_wire()
        allowed = self.world.view(WHO[source]).verdict(from_text(text)).allowed
        asked, replied = len(self.world.log), len(self.world.client)
        replies = self.exchange.ready([(wire, source, None)], self.now, stream=stream)[0]
        if replies:
            self.world.client.append((replies[0], source))
        else:
            action = self.exchange.query(wire, source, self.world.client, source, self.now, stream=stream)
            self.world.act(action)
        self.world.acknowledge()
        if not allowed:
            assert len(self.world.log) == asked, "a denied name sends nothing upstream"
        else:
            self.asked[WHO[source]].add(text + ".")
        if not allowed or self.fresh.get(text, 0) >= self.now + 1:
            assert len(self.world.client) == replied + 1, "answered at once"
            reply = dns.message.from_wire(self.world.client[-1][0])
            assert (reply.id, str(reply.question[0].name)) == (int.from_bytes(wire[:2]), spell(text) + ".")
            assert reply.rcode() == 0 if allowed else reply.rcode() != 0
            assert reply.edns == (0 if cookie else -1)

    def answer(self, last, ttl):
        """Answer the newest question that waits, with an address that only its name has."""
        flight = next((each for each in reversed(list(self.world.flights)) if each.sent), None)
        if flight is not None:
            channel, ident = flight.sent[-1]
            response = dns.message.make_response(dns.message.from_wire(ident + flight.wire[2:]))
            owner = response.question[0].name
            text = str(owner).lower().removesuffix(".")
            address = f"93.184.{NAMES.index(text)}.{last}"
            response.answer = [dns.rrset.from_text(owner, ttl, "IN", "A", address)]
            self.said[text].append((address, self.now + ttl))
            if flight.queries[0].started > self.outdated:
                self.fresh[text] = self.now + ttl
            self.world.act(self.exchange.answer(channel, response.to_wire(), self.now))

    def wait(self, seconds):
        self.now += seconds
        self.world.tick(self.now)

    def clean(self):
        for _ in self.exchange.answers.forget(lambda _: True):
            pass
        self.world.plan.opened.packets.clear()
        self.said, self.fresh = {name: [] for name in NAMES}, {}

    def outdate(self):
        self.exchange.answers.outdate(self.now)
        self.world.plan.opened.packets.clear()
        for name, said in self.said.items():
            self.said[name] = [(address, min(end, self.now)) for address, end in said]
        self.fresh, self.outdated = {}, self.now
        self.now += 0.001

    def widen(self):
        self.world.swap(WIDE)

    def narrow(self):
        self.world.swap(WIDE.replace("www.example.com", "other.example.com", 1))

    def withdraw(self):
        for spec, key in list(self.kernel.elements())[:1]:
            self.kernel.withdraw(spec, key)

    def doubt(self):
        self.kernel.doubt()

    def collect(self):
        self.world.collect(self.now)
        for deletes, adds in self.world.plan.changes(1000):
            self.kernel.acknowledged(deletes, adds)

    def check(self, replies):
        """Compare replies with the specification."""
        for wire, source in replies:
            reply, who = dns.message.from_wire(wire), WHO[source]
            text = str(reply.question[0].name).lower().removesuffix(".")
            for found in reply.answer:
                [address] = map(str, found)
                assert any(
                    address == said
                    and (found.ttl <= end - self.now + 1e-6 or (found.ttl == 30 and end < self.now + 1))
                    for said, end in self.said[text]
                )
                assert self.world.view(who).verdict(from_text(text)).allowed
                assert self.kernel.has(self.world.opens(text, packed(address), who=who))
        for spec, content in self.kernel.applied.items():
            assert set(content.values()) <= self.asked[spec.name.split(".")[2]]


@given(st.lists(STEPS, max_size=30))
def test_every_reply_is_one_that_a_plain_specification_allows(steps):
    model = Model()
    for name, *arguments in (("ask", CI, NAMES[0], False), ("answer", 0, 300), *steps):
        before = len(model.world.client)
        getattr(model, name)(*arguments)
        model.world.acknowledge()
        for source in WHO:  # they go on asking
            model.ask(source, NAMES[0], stream=False)
            model.ask(source, NAMES[0], stream=source == CI, spell=str.title, cookie=before.to_bytes(8))
        model.check(model.world.client[before:])


@pytest.mark.parametrize("ttl", [5, 7, 10, 30])
def test_an_answer_with_a_short_ttl_has_ready_replies_and_is_refreshed_in_time(ttl):
    records = [(NAME + ".", ttl, "IN", "A", "93.184.216.34")]
    world, expiry = Cached().known(records), 100.0 + ttl
    for step in range(600):
        now = 100.01 + step / 20
        world.ask(NAME, now=now)
        (reply,) = world.replies()
        assert 1 <= reply.answer[0].ttl <= expiry - now
        world.client.clear()
        if world.log:
            world.answer(records, now=now)
            world.log.clear()
            expiry = now + ttl
    assert world.ready > 500  # of 600: one reply in each second is made anew, and a few for each refresh


def test_pruning_keeps_an_answer_for_as_long_as_it_can_serve_as_a_stale_one():
    world = Cached(stale=1000).known()
    answers = world.exchange.answers
    list(world.exchange.prune(1159.0))
    assert len(answers) == 1
    list(world.exchange.prune(1161.0))
    assert (len(answers), answers.octets) == (0, 0)


def test_pruning_frees_verdicts_and_open_addresses_and_no_client_notices():
    world = Cached().known()
    world.ask(NAME)
    for number in range(200):
        world.ask(f"n{number}.denied.test")
    assert (world.policy.memo.count > 200, len(world.plan.opened)) == (True, 1)
    list(world.exchange.prune(100.0))
    assert (world.policy.memo.count < 20, len(world.plan.opened)) == (True, 0)
    world.ask(NAME)
    assert (world.reply().answer[0][0].address, world.waiting) == ("93.184.216.34", [])
