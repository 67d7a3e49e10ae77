"""Which responses say something about a record."""

import dns.edns
import dns.message
import pytest
from helpers.dyndns.dyndns_world import V4

from dnsproxy.dyndns.lookup import look_up
from dnsproxy.dyndns.verification import DnsAnswer, DnsCheck, after_lookup
from dnsproxy.wire import message

HOST = "www.example.de"
SOA = ";AUTHORITY\nexample.de. 900 IN SOA a. b. 1 1 1 1 300"


def response(records="", rcode="NOERROR", flags="RA"):
    text = f"rcode {rcode}\nflags QR {flags}\n;QUESTION\n{HOST}. IN A\n;ANSWER\n{records}"
    return dns.message.from_text(text).to_wire()


def denial(**edns):
    query = dns.message.make_query(HOST, "A", **edns).to_wire()
    _, end = message.read_query(query, ())
    return message.reply(query, end, message.NXDOMAIN, soa_ttl=5, ede=(message.BLOCKED, "not allowed"))


def forged():
    answer = dns.message.from_wire(response(f"{HOST}. 60 IN A {V4}"))
    answer.use_edns(options=[dns.edns.EDEOption(dns.edns.EDECode.FORGED_ANSWER)])
    return answer.to_wire()


async def read(wire):
    async def ask(_host, _qtype):
        return wire

    return await look_up(ask, HOST, V4)


async def test_an_alias_is_followed_and_its_longest_ttl_counts():
    wire = response(f"{HOST}. 7200 IN CNAME other.test.\nother.test. 60 IN A {V4}")
    assert await read(wire) == DnsAnswer((V4,), 7200)


@pytest.mark.parametrize("rcode", ["NOERROR", "NXDOMAIN"])
async def test_a_negative_answer_of_the_zone_has_no_address(rcode):
    assert await read(response(SOA, rcode)) == DnsAnswer((), 300)


UNUSABLE = {
    "silence": b"",
    "garbage": b"garbage",
    "error": response(SOA, "SERVFAIL"),
    "filter": response(rcode="NXDOMAIN"),
    "hosts file": response(f"{HOST}. 0 IN A {V4}", flags="AA RA"),
    "block page": forged(),
    "our denial": denial(use_edns=0),
    "our denial through a forwarder": denial(),
}


@pytest.mark.parametrize("kind", UNUSABLE)
async def test_other_responses_say_nothing(kind):
    assert (await read(UNUSABLE[kind])).problem


@pytest.mark.parametrize(
    ("ours", "found"), [("10.0.0.1", ()), (V4, ("127.0.0.1",)), ("2a01:238:1::1", ("64:ff9b::5db8:d822",))]
)
def test_rebinding_protection_block_lists_and_dns64_are_no_wrong_answer(ours, found):
    (family,) = after_lookup(DnsCheck(), {ours: DnsAnswer(found)}, 0).families
    assert family.problem
    assert family.wrong_for is None


def test_an_address_that_the_resolver_has_made_up_is_no_further_address():
    of_ipv6 = "2a01:238:64::5db8:d822", "fd00::1", "2a01:238:1::1"
    assert after_lookup(DnsCheck(), {V4: DnsAnswer((V4,))}, 0, of_ipv6).further_addresses == of_ipv6[2:]
