"""An answer that is too large for its client over UDP. dnspython writes and reads the messages."""

import random

import dns.flags
import dns.message
import dns.tsig
import pytest
from helpers.engine.odd_server import OddServer, addresses, lines_of, services, signature

from dnsproxy.wire import message

NAME = "api.service.example.com."
SERVERS = [f"example.com. NS ns.{NAME}"]
GLUE = addresses(f"ns.{NAME}", 40)


def fit(*sections, kind="A", edit=lambda wire: wire, key=None, **options):
    """Return what a client gets of an answer without compression."""
    query = dns.message.make_query(NAME, kind, **options)
    answer = edit(OddServer(*sections, flags="RA AD", compresses="never").reply(query, stream=True))
    if key:
        query.use_tsig(key)
    asked = query.to_wire()
    wire = message.fitted(answer, message.read_query(asked)[1], asked)
    assert len(wire) <= min(max(query.payload, 512), 1232)
    reply = dns.message.from_wire(wire, one_rr_per_rrset=True)
    assert query.is_response(reply)
    assert (reply.edns, reply.ednsflags) == (query.edns, query.ednsflags)
    assert reply.flags & dns.flags.AD
    return reply


def is_cut(reply):
    return bool(reply.flags & dns.flags.TC)


def test_an_answer_that_fits_when_it_is_compressed_stays_whole():
    targets, additional = services(NAME, 7)
    reply = fit(targets, [], additional, kind="SRV")
    assert (lines_of(reply.answer), lines_of(reply.additional), is_cut(reply)) == (targets, additional, False)


def test_an_answer_is_rewritten_only_if_it_exceeds_the_size_of_its_client():
    server = OddServer(addresses(NAME, 20), compresses="never")
    answer = server.reply(dns.message.make_query(NAME, "A", payload=1232, id=1), stream=True)

    def fitted(size):
        asked = dns.message.make_query(NAME, "A", payload=size, id=1).to_wire()
        return message.fitted(answer, message.read_query(asked)[1], asked)

    assert fitted(len(answer)) == answer
    assert len(fitted(len(answer) - 1)) < len(answer)


def test_names_keep_their_capitals():
    printers = [f"{NAME} PTR Printer{number}.{NAME}" for number in range(15)]
    assert lines_of(fit(printers, kind="PTR").answer) == printers


def test_the_additional_section_goes_first_and_needs_no_tc():
    reply = fit(addresses(NAME, 12), SERVERS, GLUE)
    assert (len(reply.answer), len(reply.authority), reply.additional, is_cut(reply)) == (12, 1, [], False)


@pytest.mark.parametrize("chain", [[], [f"{NAME} CNAME www.example.com."]])
def test_a_referral_that_loses_its_glue_has_tc(chain):
    reply = fit(chain, SERVERS, GLUE)
    assert (lines_of(reply.authority), is_cut(reply)) == (SERVERS, True)


def test_an_answer_that_loses_a_part_of_its_proof_has_tc():
    assert is_cut(fit(addresses(NAME, 1), [signature(f"n{number}.{NAME}") for number in range(20)]))


@pytest.mark.parametrize(("size", "count"), [(None, 29), (100, 28), (515, 28), (516, 29), (8192, 73)])
def test_a_client_gets_all_records_that_fit_into_its_size_and_ours(size, count):
    reply = fit(addresses(NAME, 100), payload=size)
    assert (lines_of(reply.answer), is_cut(reply)) == (addresses(NAME, count), True)


def test_the_signatures_that_fit_stay():
    signed_alias = [f"{NAME} CNAME b.{NAME}", signature(NAME)]
    reply = fit([*signed_alias, *addresses(f"b.{NAME}", 100), signature(f"b.{NAME}")], want_dnssec=True)
    assert (lines_of(reply.answer[:2]), is_cut(reply)) == (signed_alias, True)


def test_a_signed_query_gets_no_part_of_an_answer():
    reply = fit(addresses(NAME, 20), key=dns.tsig.Key("key.", b"secret"))
    assert (reply.answer, is_cut(reply)) == ([], True)


@pytest.mark.parametrize(("readable", "count"), [(600, 0), (1300, 29)])
def test_damage_is_only_noticed_until_the_reply_is_full(readable, count):
    reply = fit(addresses(NAME, 100), edit=lambda wire: wire[:readable].ljust(65_535, b"\xff"))
    assert (len(reply.answer), is_cut(reply)) == (count, True)


@pytest.mark.fuzz
def test_no_damage_makes_a_reply_too_large():
    draw, query = random.Random(1), dns.message.make_query(NAME, "SRV", payload=512)
    asked, (targets, additional) = query.to_wire(), services(NAME, 8)
    _, end = message.read_query(asked)
    whole = OddServer(targets, SERVERS, additional + GLUE).reply(query, stream=True)
    for _ in range(1000):
        answer = bytearray(whole)
        answer[draw.randrange(end, 512)] = draw.choice([0, 1, 41, 0xC0, draw.randrange(256)])
        assert len(message.fitted(bytes(answer), end, asked)) <= 512
