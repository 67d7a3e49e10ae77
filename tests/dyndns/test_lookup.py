"""Which responses say something about a record."""

import asyncio

import dns.message
import pytest
from dns.edns import EDECode, EDEOption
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


def marked(code, records=f"{HOST}. 60 IN A {V4}", rcode="NOERROR"):
    answer = dns.message.from_wire(response(records, rcode))
    answer.use_edns(options=[EDEOption(code)])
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
    "block page": marked(EDECode.FORGED_ANSWER),
    "our denial": denial(use_edns=0),
    "our denial through a forwarder": denial(),
}


@pytest.mark.parametrize("kind", UNUSABLE)
async def test_other_responses_say_nothing(kind):
    assert (await read(UNUSABLE[kind])).problem


class Cache:
    """Gives its first response until it has had a second to renew it. `delay` is the time of each reply."""

    def __init__(self, first, renewed, delay=0.0):
        self._first, self._renewed, self._delay = first, renewed, delay
        self.asked_at = []

    async def ask(self, _host, _qtype):
        await asyncio.sleep(self._delay)
        self.asked_at.append(asyncio.get_running_loop().time())
        return self._first if self.asked_at[-1] < self.asked_at[0] + 1 else self._renewed


EXPIRED = {
    "address": marked(EDECode.STALE_ANSWER),
    "no address": marked(EDECode.STALE_ANSWER, SOA),
    "no name": marked(EDECode.STALE_NXDOMAIN_ANSWER, SOA, "NXDOMAIN"),
}
RENEWED = response(f"{HOST}. 60 IN A 93.184.216.99")


@pytest.mark.virtual
@pytest.mark.parametrize("delay", [0, 6], ids=["at once", "after two dead servers"])
@pytest.mark.parametrize("kind", EXPIRED)
async def test_after_an_expired_answer_the_renewed_one_counts(kind, delay):
    cache = Cache(EXPIRED[kind], RENEWED, delay)
    assert await look_up(cache.ask, HOST, V4) == DnsAnswer(("93.184.216.99",), 60)


@pytest.mark.virtual
@pytest.mark.parametrize("second", [*EXPIRED.values(), b""], ids=[*EXPIRED, "silence"])
async def test_an_answer_that_is_not_renewed_says_nothing(second):
    cache = Cache(EXPIRED["address"], second)
    answer = await look_up(cache.ask, HOST, V4)
    assert (answer.addresses, bool(answer.problem), len(cache.asked_at)) == ((), True, 2)


@pytest.mark.virtual
@pytest.mark.parametrize("first", [RENEWED, marked(EDECode.BLOCKED)], ids=["fresh", "blocked"])
async def test_other_answers_are_not_asked_for_again(first):
    cache = Cache(first, RENEWED)
    await look_up(cache.ask, HOST, V4)
    assert len(cache.asked_at) == 1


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
