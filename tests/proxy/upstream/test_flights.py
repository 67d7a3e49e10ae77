"""Questions on their way: shared, sent again, ended. They are asked through the exchange, as clients ask."""

from __future__ import annotations

from itertools import permutations

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from helpers.engine.exchange_world import DOCUMENTS, STRICT, WWW, World
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.proxy.upstream.servers import Routes


def answer_to(query, rcode=0):
    response = dns.message.make_response(query)
    response.set_rcode(rcode)
    return response.to_wire()


def nothing_is_left(world):
    """Tell whether no query, no flight and no ID is in use."""
    channels = [channel for server in world.servers for channel in (*server.udp, *server.tcp)]
    clients = [client for clients in world.exchange.clients.known for client in clients.values()]
    return not (
        world.flights.waiting
        or list(world.flights)
        or any(channel.pending for channel in channels)
        or any(client.places.taken for client in clients)
    )


# -- servers that are late, or that cannot be reached -----------------------------------------------------


def test_a_silent_server_is_followed_by_the_next_and_both_may_answer():
    world = World(attempt=1.0)
    world.ask("www.example.com")
    world.tick(100.9)
    assert world.upstream(1) == []
    world.tick(101.0)
    assert len(world.upstream(1)) == 1
    world.answer(WWW, server=0, now=101.2)
    assert len(world.waiting) == 1
    world.answer(WWW, server=1, now=101.3)
    assert world.exchange.counts["strays"] == 1


def test_a_query_waits_for_all_servers_together_no_longer_than_the_timeout():
    world = World(attempt=1.0, timeout=3.5)
    query = world.ask("www.example.com", use_edns=0)
    for tick in range(101, 106):
        world.tick(float(tick))
    [reply] = world.replies()
    assert (reply.id, reply.rcode()) == (query.id, dns.rcode.SERVFAIL)
    assert len(world.upstream(0)) + len(world.upstream(1)) == 4
    assert nothing_is_left(world)


def play(world, server, until, *, root):
    """Let time pass for a server that answers no question but, with `root`, that for the root."""
    for tick in range(1, int((until - 100.0) * 20) + 1):
        now = 100.0 + tick / 20
        world.tick(now)
        for channel, query in world.probes:
            if root and channel.server is server:
                world.act(world.exchange.answer(channel, answer_to(query), now + 0.01))
        world.probes.clear()


def test_a_server_that_answers_nothing_is_asked_last_until_it_is_back():
    world = World(attempt=1.0)
    first, second = world.servers
    world.ask("www.example.com")
    play(world, first, 101.8, root=False)
    assert first.is_down
    world.ask("a.lookup.test", now=101.8)
    assert world.log[-1][0].server is second
    play(world, first, 104.0, root=True)
    assert first.failures == 0
    world.ask("b.lookup.test", now=104.0)
    assert world.log[-1][0].server is first


def test_names_whose_own_servers_are_dead_do_not_make_an_upstream_server_dead():
    world = World(servers=1, attempt=1.0)
    for number in range(100):
        world.ask(f"n{number}.lookup.test")
    seen = set()
    for step in range(1, 40):
        play(world, world.servers[0], 100.0 + step / 10, root=True)
        seen.add(world.servers[0].is_down)
    assert seen == {False}


def test_a_refused_socket_sends_its_questions_to_the_next_server_at_once():
    world = World()
    world.ask("www.example.com")
    world.lose(world.upstream()[0][0])
    assert len(world.upstream(1)) == 1
    world.lose(world.upstream(1)[0][0])
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.SERVFAIL]


def test_a_refused_socket_does_not_end_a_question_that_another_server_may_answer():
    world = World(attempt=1.0)
    world.ask("a.lookup.test")
    world.tick(101.0)
    world.lose(world.upstream(1)[0][0], 101.1)
    assert world.client == []
    world.answer([], server=0, now=101.2)
    assert len(world.client) == 1


def test_without_any_socket_the_answer_is_servfail():
    world = World()
    for server in world.servers:
        server.udp, server.tcp = [], []
    world.ask("www.example.com")
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.SERVFAIL]
    assert nothing_is_left(world)


def test_sockets_take_turns_with_the_questions_of_one_moment():
    world = World(servers=1)
    for number in range(8):
        world.ask(f"n{number}.lookup.test", now=100.0 + number // 2)
    used = [channel for channel, _ in world.log]
    assert used[::2] == used[1::2]
    assert {*used} == {*world.servers[0].udp}


def test_a_channel_that_is_full_is_no_channel():
    world = World(servers=1, per_channel=1)
    for number in range(40):
        world.ask(f"n{number}.lookup.test", now=100.0 + number / 1000)
    assert len(world.log) == 2
    assert {reply.rcode() for reply in world.replies()} == {dns.rcode.SERVFAIL}


def test_a_stop_ends_all_queries_in_flight():
    world = World(attempt=1.0, timeout=4.0)
    asked = [world.ask("a.lookup.test", now=100.0).id for _ in range(3)]
    asked.append(world.ask("b.lookup.test", now=100.0, stream=True).id)
    world.tick(101.0)
    asked.append(world.ask("c.lookup.test", now=101.0, use_edns=0).id)
    world.act(*world.exchange.stop(101.5))
    assert sorted(reply.id for reply in world.replies()) == sorted(asked)
    assert {reply.rcode() for reply in world.replies()} == {dns.rcode.SERVFAIL}
    assert nothing_is_left(world)
    assert world.exchange.stop(101.6) == []
    world.answer([])
    assert len(world.client) == len(asked), "a late answer is dropped"


# -- streams that close -----------------------------------------------------------------------------------


def close(world, answered, now=100.2):
    """Have the stream answer some of the questions on it, and close; return their number."""
    stream = world.servers[0].tcp[0]
    carried = [
        dns.message.from_wire(ident + flight.queries[0].wire[2:]) for ident, flight in stream.pending.items()
    ]
    for query in answered(carried):
        world.act(world.exchange.answer(stream, answer_to(query), now))
    world.lose(stream, now)
    return len(carried)


def test_a_stream_that_answered_and_closed_is_opened_again_for_the_other_questions():
    world = World(servers=1)
    world.ask("one.lookup.test", stream=True)
    world.answer([], stream=True)
    world.ask("two.lookup.test", stream=True)
    world.lose(world.servers[0].tcp[0])
    assert len(world.upstream(stream=True)) == 3
    assert world.servers[0].failures == 0
    world.answer([], stream=True)
    assert len(world.client) == 2


def test_a_stream_that_closes_after_every_answer_loses_no_query():
    world = World(servers=1)
    for number in range(20):
        world.ask(f"n{number}.lookup.test", stream=True)
    while world.flights.waiting:
        assert close(world, lambda carried: carried[:1])
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.NOERROR] * 20
    assert world.exchange.counts["failures"] == 0


def test_a_question_that_no_stream_answers_ends_with_the_timeout():
    world = World(servers=1, timeout=4.0)
    first = world.ask("first.lookup.test", stream=True)
    for number in range(10):
        now = 100.0 + number * 0.4
        world.tick(now)
        assert first.id not in {reply.id for reply in world.replies()}
        world.ask(f"n{number}.lookup.test", stream=True, now=now)
        close(world, lambda carried: carried[-1:], now)
    world.tick(104.0)
    assert (world.replies()[-1].id, world.replies()[-1].rcode()) == (first.id, dns.rcode.SERVFAIL)
    assert nothing_is_left(world)


def test_a_late_question_is_not_sent_again_over_a_stream_that_answers_others():
    world = World(servers=1, attempt=1.0)
    world.ask("slow.lookup.test", stream=True)
    world.ask("quick.lookup.test", now=100.4, stream=True)
    world.answer([], stream=True, now=100.8)
    world.tick(101.0)
    assert len(world.log) == 2


def test_a_late_question_is_sent_again_over_a_second_stream_when_the_first_stalls():
    world = World(servers=1, attempt=1.0)
    world.ask("slow.lookup.test", stream=True)
    world.tick(101.0)
    (first, _), (second, _) = world.log
    assert first is not second
    world.answer([], stream=True, now=101.1)
    assert len(world.client) == 1
    assert nothing_is_left(world)


def test_an_endpoint_that_fills_streams_with_slow_names_does_not_stop_another():
    """The server answers the questions on a stream one after the other."""
    world = World(servers=1, attempt=1.0)
    for step in range(30):
        now = 100.0 + step / 10
        world.tick(now)
        for number in range(3):
            world.ask(f"slow{step}-{number}.lookup.test", stream=True, now=now)
        world.ask("quick.lookup.test", source=STRICT, stream=True, now=now)
        channel, query = world.log[-1]
        assert next(iter(channel.pending)) == query.id.to_bytes(2), "nothing is in front of it"
        world.answer([], stream=True, now=now)


# -- forged answers ---------------------------------------------------------------------------------------

LONG = "a-name-of-many-letters.lookup.test"


def test_each_question_has_its_letters_in_random_case():
    world = World(servers=1)
    names = set()
    for _ in range(20):
        world.ask(LONG)
        names.add(world.upstream()[-1][1].question[0].name.to_text(omit_final_dot=True))
        world.answer([])
    assert len(names) > 10
    assert {name.lower() for name in names} == {LONG}


def test_a_retry_to_the_same_server_repeats_port_id_and_letters():
    world = World(servers=1, attempt=1.0)
    world.ask(LONG)
    for now in (101.0, 102.0, 103.0):
        world.tick(now)
    assert len(world.log) == 4
    assert len({(channel, query.to_wire()) for channel, query in world.log}) == 1
    assert sum(len(channel.pending) for channel in world.servers[0].udp) == 1
    world.answer([], now=103.1)
    assert len(world.client) == 1


def swapped(wire):
    """Return an answer as of a server, or a forger, that does not know the letters of the question."""
    return wire[:12] + wire[12:46].swapcase() + wire[46:]


def test_an_answer_in_other_letters_counts_for_nothing_and_the_question_is_asked_again_over_tcp():
    world = World(servers=1)
    world.ask(LONG)
    for _ in range(5):
        world.answer([], edit=swapped)
    assert (len(world.client), len(world.upstream(stream=True))) == (0, 1)
    world.answer([])
    assert len(world.client) == 1
    assert nothing_is_left(world)


def test_over_tcp_an_answer_may_have_any_letters():
    world = World(servers=1)
    world.ask(LONG)
    world.answer([], edit=swapped)
    world.answer([], edit=swapped, stream=True)
    [reply] = world.replies()
    assert reply.question[0].name.to_text(omit_final_dot=True) == LONG


def test_a_server_that_repeats_no_letters_and_refuses_tcp_is_taken_as_it_is():
    world = World(servers=1)
    world.ask(LONG)
    world.answer([], edit=swapped)
    world.lose(world.servers[0].tcp[0])
    world.answer([], edit=swapped)
    assert len(world.client) == 1
    world.ask("another-name.lookup.test")
    world.answer([], edit=lambda wire: wire[:12] + wire[12:40].swapcase() + wire[40:])
    assert len(world.client) == 2
    assert nothing_is_left(world)


def test_such_an_answer_may_come_over_a_socket_that_was_replaced():
    world = World(servers=1)
    world.ask(LONG)
    [(channel, _)] = world.upstream()
    world.servers[0].udp.remove(channel)
    world.answer([], edit=swapped)
    [(stream, _)] = world.upstream(stream=True)
    world.lose(stream)
    world.answer([], edit=swapped)
    assert len(world.client) == 1


def test_a_damaged_answer_does_not_end_the_wait_for_the_good_one():
    world = World(servers=1)
    world.ask("www.example.com")
    world.answer(WWW, edit=lambda wire: wire[:-6])
    assert world.client == []
    assert len(world.upstream(stream=True)) == 1
    world.answer(WWW)
    assert len(world.waiting) == 1


@given(st.data())
def test_no_forged_or_damaged_answer_reaches_a_client_or_stops_the_real_one(data):
    """The forger knows all but one of port, ID and letters. Damage hits the records behind the question."""
    world = World(servers=2, attempt=1.0)
    query = world.ask(LONG, "TXT")
    end = len(query.to_wire())
    for step in range(data.draw(st.integers(1, 12))):
        channel, sent = data.draw(st.sampled_from([each for each in world.log if not each[0].stream]))
        real = dns.message.make_response(sent)
        real.answer = [dns.rrset.from_text(LONG + ".", 60, "IN", "TXT", '"real"')]
        wire = real.to_wire()
        match data.draw(st.sampled_from(["port", "ID", "letters", "damage"])):
            case "port":
                channel = next(each for each in world.servers[0].udp if not each.pending)
            case "ID":
                wire = bytes((wire[0], wire[1] ^ data.draw(st.integers(1, 255)), *wire[2:]))
            case "letters":
                at = data.draw(
                    st.sampled_from([at for at in range(13, 13 + 22) if wire[at : at + 1].isalpha()])
                )
                wire = wire[:at] + wire[at : at + 1].swapcase() + wire[at + 1 :]
            case "damage":
                wire = wire[: data.draw(st.integers(end + 1, len(wire) - 1))]
        forged = wire.replace(b"real", b"fake")
        world.act(world.exchange.answer(channel, forged, 100.0 + step / 10))
        world.tick(100.0 + step / 10)
        assert world.client == []
    world.answer([(LONG + ".", 60, "IN", "TXT", '"real"')], now=101.3)
    [reply] = world.replies()
    assert (reply.id, reply.answer[0][0].strings) == (query.id, (b"real",))
    assert nothing_is_left(world)


# -- queries that share a flight --------------------------------------------------------------------------


def test_equal_questions_leave_the_host_once_and_each_query_gets_the_answer_under_its_own_id():
    world = World()
    queries = [world.ask("a.lookup.test") for _ in range(50)]
    assert len(world.log) == 1
    assert world.flights.waiting == 50
    world.answer([("a.lookup.test.", 60, "IN", "TXT", '"x"')])
    assert [reply.id for reply in world.replies()] == [query.id for query in queries]
    assert all(reply.answer for reply in world.replies())
    assert nothing_is_left(world)
    counts = world.exchange.counts
    assert (counts["forwarded"], counts["joined"], counts["answers"]) == (1, 49, 50)


def test_after_its_answer_a_question_is_sent_anew():
    world = World()
    for _ in range(2):
        world.ask("a.lookup.test")
        world.ask("a.lookup.test")
        world.answer([])
    assert len(world.log) == 2


@pytest.mark.parametrize("qtype", ["AAAA", "HTTPS"])
def test_questions_that_differ_are_sent_apart(qtype):
    world = World()
    world.ask("a.lookup.test", "A")
    world.ask("a.lookup.test", qtype)
    world.ask("a.lookup.test", "A", use_edns=0)
    world.ask("a.lookup.test", "A", flags=dns.flags.RD | dns.flags.CD)
    world.ask("a.lookup.test", "A", stream=True)
    world.ask("b.lookup.test", "A")
    assert len(world.log) == 6


def test_questions_over_tcp_are_sent_apart():
    world = World()
    for _ in range(3):
        world.ask("a.lookup.test", stream=True)
    assert len(world.upstream(stream=True)) == 3


def test_letter_case_makes_no_other_question_and_each_client_gets_its_own_back():
    world = World(servers=1)
    texts = ["a.lookup.test.", "A.lookup.test.", "a.LookUp.Test."]
    for text in texts:
        world.ask(text)
    assert len(world.log) == 1
    world.answer([("a.lookup.test.", 60, "IN", "TXT", '"x"')])
    assert [reply.question[0].name.to_text() for reply in world.replies()] == texts
    assert nothing_is_left(world)


def test_a_question_in_other_variants_goes_over_tcp_so_that_one_id_counts_over_udp():
    world = World(servers=1)
    queries = [world.ask("a.lookup.test", use_edns=0, payload=size) for size in range(600, 640)]
    assert (len(world.upstream()), len(world.upstream(stream=True))) == (1, 39)
    for channel, query in world.log[:]:
        world.act(world.exchange.answer(channel, answer_to(query), 100.1))
    assert sorted(reply.id for reply in world.replies()) == sorted(query.id for query in queries)
    assert nothing_is_left(world)
    world.ask("a.lookup.test")
    assert len(world.upstream()) == 2


def test_a_question_that_meets_a_variant_goes_over_udp_if_the_server_refuses_tcp():
    world = World(servers=1)
    world.ask("a.lookup.test")
    world.ask("a.lookup.test", use_edns=0)
    world.lose(world.servers[0].tcp[0])
    assert len(world.upstream()) == 2
    for channel, query in world.upstream():
        world.act(world.exchange.answer(channel, answer_to(query), 100.1))
    assert len(world.client) == 2
    assert nothing_is_left(world)


def test_questions_for_one_name_may_be_answered_in_any_order():
    for order in permutations(("A", "AAAA", "HTTPS")):
        world = World(servers=1)
        for qtype in ("A", "AAAA", "HTTPS"):
            world.ask("a.lookup.test", qtype)
        sent = {dns.rdatatype.to_text(query.question[0].rdtype): (line, query) for line, query in world.log}
        for at, qtype in enumerate(order, 1):
            channel, query = sent[qtype]
            world.act(world.exchange.answer(channel, answer_to(query), 100.1))
            for left in order[at:]:
                world.ask("a.lookup.test", left)
        assert len(world.log) == 3
        assert nothing_is_left(world)


def test_queries_that_share_a_flight_count_for_the_limits():
    world = World(queries=6)
    for _ in range(4):
        world.ask("a.lookup.test")
    assert world.exchange.counts["limited"] == 1
    for _ in range(3):
        world.ask("a.lookup.test", source=STRICT)
    assert world.exchange.counts["limited"] == 2
    assert world.flights.waiting == 5


def test_a_flight_is_sent_again_once_for_all_its_queries():
    world = World(attempt=1.0)
    for _ in range(10):
        world.ask("a.lookup.test")
    world.tick(101.0)
    assert (len(world.upstream(0)), len(world.upstream(1))) == (1, 1)
    world.answer([], server=1, now=101.1)
    assert len(world.client) == 10


def test_a_flight_that_fails_ends_each_query_under_its_own_id():
    world = World()
    queries = [world.ask("a.lookup.test") for _ in range(3)]
    world.answer([], rcode=dns.rcode.REFUSED)
    world.lose(world.upstream(1)[0][0])
    assert [(reply.id, reply.rcode()) for reply in world.replies()] == [
        (query.id, dns.rcode.REFUSED) for query in queries
    ]
    assert nothing_is_left(world)


def test_queries_of_one_moment_time_out_together():
    world = World(servers=1, attempt=1.0, timeout=2.0)
    for _ in range(3):
        world.ask("a.lookup.test")
    world.tick(101.0)
    world.tick(102.0)
    assert [reply.rcode() for reply in world.replies()] == [dns.rcode.SERVFAIL] * 3
    assert len(world.log) == 2
    assert world.exchange.counts["timeouts"] == 3
    assert nothing_is_left(world)


def test_a_flight_goes_on_for_its_later_queries_when_the_first_has_waited_too_long():
    world = World(servers=1, attempt=1.0, timeout=4.0)
    first = world.ask("a.lookup.test", now=100.0)
    world.ask("a.lookup.test", now=103.5)
    world.ask("a.lookup.test", now=103.6)
    for tick in (101.0, 102.0, 103.0):
        world.tick(tick)
    before = len(world.log)
    world.tick(104.0)
    assert [(reply.id, reply.rcode()) for reply in world.replies()] == [(first.id, dns.rcode.SERVFAIL)]
    assert world.exchange.counts["timeouts"] == 1
    world.tick(104.9)
    assert len(world.log) == before + 1
    world.answer([], now=104.95)
    assert len(world.client) == 3
    assert nothing_is_left(world)


def test_a_question_that_is_asked_all_the_time_is_answered_soon_after_its_server_is_back():
    """The server needs longer for an answer than passes between two queries."""
    world = World(servers=1, attempt=1.0, timeout=4.0)
    late = []  # the questions that the server will answer
    for step in range(80):
        now = 100.0 + step / 10
        world.tick(now)
        world.ask("a.lookup.test", now=now)
        if now >= 106.0:
            while late and late[0][0] <= now - 0.3:
                _, channel, query = late.pop(0)
                world.act(world.exchange.answer(channel, answer_to(query), now))
            late += [(now, *sent) for sent in world.log]
        world.log.clear()
    assert world.replies()[-1].rcode() == dns.rcode.NOERROR
    assert world.flights.waiting <= 4


def test_after_a_change_of_the_servers_a_question_in_flight_is_also_sent_to_the_new_ones():
    world = World()
    world.ask("a.lookup.test")
    world.flights.set_routes(Routes(world.servers[1:], {}))
    world.ask("a.lookup.test")
    world.ask("a.lookup.test")
    assert (len(world.upstream(0)), len(world.upstream(1))) == (1, 1)
    world.answer([], server=0)
    assert len(world.client) == 1
    world.answer([], server=1)
    assert len(world.client) == 3


# -- anything at all --------------------------------------------------------------------------------------


@st.composite
def steps(draw):
    ask = st.tuples(
        st.just("ask"), st.sampled_from("ab"), st.sampled_from(["A", "TXT"]), st.booleans(),
        st.sampled_from([None, 600, 601, 602, 603, 604]),
    )  # fmt: skip
    answer = st.tuples(st.just("answer"), st.integers(0, 30), st.sampled_from([0, 2, 3, 4]))
    other = st.tuples(st.sampled_from(["tick", "lost", "swap", "routes"]), st.integers(0, 5))
    return draw(st.lists(st.one_of(ask, ask, answer, other), max_size=60))


@given(steps())
def test_in_any_order_of_events_each_query_gets_one_reply_and_one_id_of_a_question_counts_for_each_server(
    script,
):
    world = World(attempt=1.0, timeout=2.5)
    now, asked = 100.0, []
    for step, *rest in script:
        if step == "ask":
            label, qtype, stream, payload = rest
            edns = {"use_edns": 0, "payload": payload} if payload else {}
            asked.append(world.ask(f"{label}.lookup.test", qtype, now=now, stream=stream, **edns).id)
        elif step == "answer" and rest[0] < len(world.log):
            channel, query = world.log[rest[0]]
            world.act(world.exchange.answer(channel, answer_to(query, rest[1]), now))
        elif step == "tick":
            now += rest[0] / 4
            world.tick(now)
        elif step == "lost":
            server = world.servers[rest[0] % 2]
            world.lose([*server.udp, *server.tcp][rest[0] // 2], now)
        elif step == "swap":
            world.swap(DOCUMENTS)
        elif step == "routes":
            world.flights.set_routes(Routes(world.servers[:: 1 - rest[0] % 2 * 2], {}))
        assert len(world.client) + world.flights.waiting == len(asked)
        over_udp = [
            flight.question
            for flight in world.flights
            if flight.open and not any(channel.stream for channel, _ in flight.sent)
        ]
        assert len(set(over_udp)) == len(over_udp)
    world.act(*world.exchange.stop(now))
    assert sorted(reply.id for reply in world.replies()) == sorted(asked)
    assert nothing_is_left(world)
