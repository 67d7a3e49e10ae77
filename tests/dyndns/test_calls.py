from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from helpers.dyndns.dyndns_world import OTHER, PASSWORD, V4, V6, Home, Provider, domain, packed

from dnsproxy.dyndns.calls import Calls
from dnsproxy.dyndns.domain import Missing, PasswordPlace
from dnsproxy.dyndns.outcomes import Code, Known, Password, Request, Unavailable

pytestmark = pytest.mark.virtual

REQUEST = Request("https://x.example/", "www.example.de", "me", Password(b"x"), (packed(V4),))


def calls(home=None, provider=None, read=None):
    clock = asyncio.get_running_loop().time
    return Calls(home or Home(), provider or Provider(clock), read, clock)


async def hang(*_):
    await asyncio.Event().wait()


async def test_a_fixed_family_is_not_searched_for():
    home = Home(ipv6=V6)
    made = calls(home)
    found = await made.find(domain(ipAddress=OTHER, families="[ipv4, ipv6]"), (packed(V6),))
    assert (found.ipv4.address, found.ipv6.address) == (packed(OTHER), packed(V6))
    assert home.known == [(None, packed(V6))]
    assert made.checks == {("ipv4", "known"): 1, ("ipv6", "known"): 1}


async def test_a_call_that_hangs_ends_as_a_failure():
    home, provider = Home(), Provider()
    home.find = provider.publish = hang
    made = calls(home, provider, hang)
    assert isinstance((await made.find(domain(), ())).ipv4, Unavailable)
    assert (await made.publish(REQUEST)).code is Code.TIMEOUT
    assert isinstance(await made.password(domain(password=PASSWORD)), Password)
    missing = await made.password(replace(domain(), password=PasswordPlace("file", "/etc/x")))
    assert isinstance(missing, Missing)
    assert "timed out reading the password" in missing.reason


@pytest.mark.parametrize("code", [Code.GOOD, Code.ABUSE])
async def test_requests_are_counted_and_timed(code):
    provider = Provider(asyncio.get_running_loop().time, [code])
    made = calls(provider=provider)
    assert (await made.publish(REQUEST)).code is code
    assert made.updates == {("www.example.de", code.value): 1}
    assert sum(made.seconds.counts) == 1


async def test_a_publisher_that_breaks_may_have_sent_the_request_and_is_not_quoted():
    made = calls(provider=Provider(asyncio.get_running_loop().time, [ValueError(PASSWORD)]))
    reply = await made.publish(REQUEST)
    assert reply.code is Code.UNKNOWN
    assert PASSWORD not in reply.text


async def test_a_family_that_is_not_managed_is_not_counted():
    made = calls()
    found = await made.find(domain(), ())
    assert isinstance(found.ipv4, Known)
    assert list(made.checks) == [("ipv4", "known")]
