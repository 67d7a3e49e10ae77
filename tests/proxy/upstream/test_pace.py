"""Our own queries leave a server's rate limit to the clients, and endpoints share answers."""

import asyncio
from collections import Counter

import dns.message
import dns.rcode
import pytest
from helpers.engine.resolver_world import DAY, FIRST, HOUR, SECOND, Idle
from helpers.pods.fake_cluster import background
from helpers.router.home import document

from dnsproxy.proxy.own_lookups.warmup import WarmUp, exact_names
from dnsproxy.proxy.upstream.pace import Pace
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.wire import addresses, names

OTHER, OFFICE = addresses.from_text("192.0.2.20"), addresses.from_text("198.51.100.99")


class Restarted(Idle):
    """Devices whose names are all due. The server refuses what exceeds its `limit` for a minute."""

    def __init__(self, devices, own, shared=0, limit=1_000):
        super().__init__()
        endpoints = [
            document("Endpoint", f"d{n}", addresses=[f"10.0.{n // 256}.{n % 256}"]) for n in range(devices)
        ]
        self.swap(
            "".join(endpoints) + document("EgressPolicy", "web", endpointSelector={}, allow=["*.test:443"])
        )
        self.limit, self.by_minute = limit, Counter()
        for device in range(devices):
            for number in range(own + shared):
                name = f"n{number}-{device}.test" if number < own else f"n{number}.test"
                address = bytes([20, *number.to_bytes(3)])
                self.zone[name] = f"A {addresses.to_text(address)}"
                self.caches.zombies[f"default/d{device}"].add(names.from_text(name), address, self.now)
        self.now = DAY
        self.scan()

    def answer_from_zone(self, channel, query):
        self.by_minute[self.now // 60] += 1
        if self.by_minute[self.now // 60] <= self.limit:
            super().answer_from_zone(channel, query)
            return
        response = dns.message.make_response(query)
        response.set_rcode(dns.rcode.REFUSED)
        self.act(self.exchange.answer(channel, response.to_wire(), self.now))

    def run(self, seconds, lookups=0):
        """Renew, while a client looks up so many new names a second. Return the codes that it got."""
        codes = set()
        for _ in range(seconds):
            self.renew_once()
            for _ in range(lookups):
                codes.add(self.look_up(f"new{len(self.log)}.test", source=bytes([10, 0, 0, 0]))[0])
            self.now += 1
        return codes

    def scan(self):
        for _ in range(2):
            self.caches.passes.complete(self.caches.passes.begin(), self.now)
            self.collect()

    def idle_addresses(self):
        self.scan()
        return sum(map(len, self.caches.zombies.values()))


@pytest.mark.exhaustive
@pytest.mark.parametrize("lookups", [1, 12])
def test_a_restart_with_five_busy_devices_stays_below_the_limit_of_pi_hole(lookups):
    home = Restarted(5, own=300)
    assert home.run(60, lookups) == {"NOERROR"}
    assert 550 <= len(home.log) <= 800
    home.now += 2 * DAY  # The other renewals are that late.
    assert home.idle_addresses() == 1_500


def test_a_server_that_has_refused_gets_fewer_queries():
    home = Restarted(5, own=300, limit=400)
    assert "REFUSED" in home.run(60, lookups=1)
    assert home.run(120, lookups=1) == {"NOERROR"}
    assert home.idle_addresses() == 1_500


def test_a_server_that_ignores_queries_gets_fewer():
    home = Restarted(5, own=100)
    home.serve = lambda *_: None
    for _ in range(20):
        home.log.clear()
        home.tick(home.now)
        home.run(1)
    assert 1 <= len(home.log) <= 4  # one question, and the retries of earlier ones


@pytest.mark.exhaustive
def test_three_hundred_devices_need_one_query_for_a_common_name():
    office = Restarted(300, own=1, shared=10)
    office.run(40)
    assert (len(office.log), office.has_backlog) == (310, False)


def test_the_backlog_of_a_busy_office_takes_two_hours():
    pace, backlog, renewed = Pace(), 300 * 2_000, 0
    for second in range(2 * HOUR):
        allowed = pace.allowance(second, backlog)
        pace.sent += allowed + 50
        renewed += allowed
    assert backlog <= renewed <= 1.1 * backlog


def test_the_pace_recovers_from_a_long_outage():
    pace = Pace()
    for second in range(7 * HOUR):
        allowed = pace.allowance(second, 1_000)
        pace.sent += allowed
        if second < HOUR:
            pace.failed += allowed
    assert allowed == 10


def test_endpoints_that_asked_at_different_times_come_to_share_their_renewals():
    idle = Idle()
    idle.look_up("www.example.com")
    idle.wait(1_800)
    idle.look_up("www.example.com", source=OTHER)
    idle.wait(6 * HOUR)
    idle.log.clear()
    idle.wait(3 * DAY)
    assert len(idle.log) == 3
    assert idle.ports(FIRST) == idle.ports(FIRST, "other") == {443}


def test_the_answer_of_another_endpoints_server_neither_opens_nor_closes():
    idle = Idle(dns=DnsSettings(servers=frozenset({OFFICE})))
    idle.look_up("www.example.com")
    idle.zone["www.example.com"] = f"A {SECOND}"
    idle.look_up("www.example.com", source=OTHER, server=OFFICE)

    def serve(channel, query):
        idle.zone["www.example.com"] = f"A {FIRST if channel.server in idle.servers else SECOND}"
        idle.answer_from_zone(channel, query)

    idle.serve = serve
    idle.wait(DAY)
    assert (idle.ports(FIRST), idle.ports(SECOND)) == ({443}, set())
    assert (idle.ports(FIRST, "other"), idle.ports(SECOND, "other")) == (set(), {443})


@pytest.mark.virtual
async def test_warm_up_of_many_names_stays_below_the_limit_of_pi_hole():
    idle = Idle(f"  allow: {[f'n{number}.test:443' for number in range(600)]}")
    clock = asyncio.get_running_loop().time
    async with background(WarmUp(idle.exchange, lambda: exact_names(idle.force), HOUR, clock=clock).run()):
        await asyncio.sleep(60)
    assert 600 <= len(idle.log) <= 850
