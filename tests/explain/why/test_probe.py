"""A question in the place of a client."""

from __future__ import annotations

from unittest.mock import Mock

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest

from dnsproxy.explain.why.probe import OUTDATED, Client
from dnsproxy.wire.addresses import from_text as address
from dnsproxy.wire.names import from_text as name

FOUR, SIX = "192.0.2.1", "2001:db8::1"
SOURCE = address("10.1.0.5")


class Exchange:
    """Answers each query at once with what `answer` makes of it, and notes (type, checked, over TCP)."""

    def __init__(self, answer):
        self.answer = answer
        self.asked = []
        self.clients = Mock()

    def query(self, wire, source, sink, peer, now, *, stream, client):
        assert (source, now) == (SOURCE, 7.0)
        query = dns.message.from_wire(wire)
        checked = not query.flags & dns.flags.CD
        self.asked.append((query.question[0].rdtype.name, checked, stream))
        response = dns.message.make_response(query)
        if self.answer(response, *self.asked[-1]) is None:
            return None
        return sink, response.to_wire(), peer


async def asked(answer):
    exchange = Exchange(answer)
    reply = await Client(exchange, "default/ci", SOURCE, lambda: 7.0, patience=0.01).ask(
        name("www.example.com")
    )
    return reply, exchange.asked


def found(response, *records):
    response.answer = [dns.rrset.from_text(*record) for record in records]
    return response


async def test_an_answer_comes_with_its_addresses_and_aliases():
    def answer(response, kind, _, __):
        alias = ("www.example.com.", 60, "IN", "CNAME", "cdn.example.net.")
        return found(response, alias, ("cdn.example.net.", 60, "IN", "A", FOUR))

    reply, _ = await asked(answer)
    assert (reply.code, reply.addresses, reply.cnames) == (
        "NOERROR",
        (address(FOUR),),
        (name("cdn.example.net"),),
    )


async def test_a_name_without_an_ipv4_address_is_asked_for_the_other_one():
    def answer(response, kind, _, __):
        return found(response, ("www.example.com.", 60, "IN", "AAAA", SIX)) if kind == "AAAA" else response

    reply, questions = await asked(answer)
    assert reply.addresses == (address(SIX),)
    assert [kind for kind, _, _ in questions] == ["A", "AAAA"]


async def test_a_long_answer_is_fetched_over_tcp():
    def answer(response, _, __, stream):
        response.flags |= 0 if stream else dns.flags.TC
        return found(response, *[("www.example.com.", 60, "IN", "A", FOUR)] * stream)

    reply, _ = await asked(answer)
    assert reply.addresses == (address(FOUR),)


@pytest.mark.parametrize("bogus", [True, False])
async def test_a_server_that_answers_only_without_a_check_finds_the_signatures_wrong(bogus):
    def answer(response, _, checked, __):
        if checked or not bogus:
            response.set_rcode(dns.rcode.SERVFAIL)
        return response

    reply, _ = await asked(answer)
    assert (reply.code, reply.bogus) == ("SERVFAIL", bogus)


async def test_an_error_comes_with_its_reason():
    def answer(response, _, __, ___):
        response.set_rcode(dns.rcode.SERVFAIL)
        response.use_edns(options=[dns.edns.EDEOption(23, "no upstream server can be reached")])
        return response

    reply, questions = await asked(answer)
    assert (reply.reason, len(questions)) == ("no upstream server can be reached", 1)


async def test_a_stale_answer_is_told():
    def answer(response, _, __, ___):
        response.use_edns(options=[dns.edns.EDEOption(3)])
        return found(response, ("www.example.com.", 30, "IN", "A", FOUR))

    reply, _ = await asked(answer)
    assert (reply.addresses, reply.reason) == ((address(FOUR),), OUTDATED)


async def test_silence_has_an_end():
    reply, _ = await asked(lambda *_: None)
    assert (reply.code, reply.reason) == ("SERVFAIL", "no upstream server has answered within 0.01 s")
