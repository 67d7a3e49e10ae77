"""An address that has its share of the queries in flight: what it gets, and what its neighbours get."""

import dns.message
import dns.rcode
import pytest
from helpers.engine.exchange_world import World
from helpers.router.home import ENDPOINTS, native

from dnsproxy.proxy.overload.floods import RECENT, SENDERS, STUCK, THRESHOLD, Floods
from dnsproxy.wire.addresses import from_text as packed

APP, CAMERA, LAPTOP = packed("10.10.0.11"), packed("10.10.0.70"), packed("10.10.0.71")
POLICY = native("app", "*.good.test:443") + native("everybody", "*.good.test:443")


@pytest.fixture
def world():
    """The camera has flooded a server that does not answer."""
    made = World(1, ENDPOINTS + POLICY, queries=60)
    made.limited = []
    made.exchange.floods.on_queries = made.limited.append
    for number in range(20 + THRESHOLD):
        made.ask(f"n{number}.good.test", source=CAMERA)
    made.client.clear()
    return made


def ready(world, wire, source, now=100.0):
    replies, _, others = world.exchange.ready([(wire, source, "peer")], now)
    return replies, len(others)


def test_the_flooder_is_named_once(world):
    (flood,) = world.exchange.floods.recent(100.0)
    assert (flood.sender, flood.address, flood.refused) == ("default/everybody", CAMERA, THRESHOLD)
    world.ask("more.good.test", source=CAMERA)
    assert world.limited == [CAMERA]
    assert world.exchange.floods.recent(100.0 + RECENT) == []


@pytest.mark.parametrize("source", [APP, LAPTOP], ids=["another endpoint", "the same endpoint"])
def test_the_queries_of_others_are_forwarded(world, source):
    before = len(world.log)
    world.ask("mine.good.test", source=source)
    assert (len(world.log), world.replies()) == (before + 1, [])


@pytest.mark.parametrize("edns", [-1, 0])
def test_its_excess_gets_servfail_at_once(world, edns):
    query = dns.message.make_query("Further.good.test", "A", use_edns=edns)
    (wire,), left = ready(world, query.to_wire(), CAMERA)
    reply = dns.message.from_wire(wire)
    assert (query.is_response(reply), reply.rcode(), left) == (True, dns.rcode.SERVFAIL, 0)
    assert world.exchange.counts["limited"] == THRESHOLD + 1
    assert ready(world, query.to_wire(), LAPTOP) == ([], 1)


def test_an_excess_that_is_no_query_gets_silence(world):
    query = dns.message.make_query("further.good.test", "A")
    for wire in (b"", query.to_wire()[:20], dns.message.make_response(query).to_wire()):
        assert ready(world, wire, CAMERA) == ([], 0)


def test_it_is_served_again_as_soon_as_it_has_room(world):
    world.answer([], now=100.0)
    assert ready(world, dns.message.make_query("further.good.test", "A").to_wire(), CAMERA) == ([], 1)


def test_a_few_refusals_are_no_flood_and_few_senders_are_remembered():
    floods = Floods()
    for second in range(10):
        assert not floods.note("queries", "default/slow", THRESHOLD - 1, second, APP)
    assert floods.recent(10) == []
    for number in range(2 * SENDERS):
        floods.note("checks", f"default/n{number}", THRESHOLD, 10)
    assert len(floods.recent(10)) == SENDERS


def seconds_without_limit(world, seconds, on_lapse):
    """Play the firewall, whose limit ends five seconds after the last report."""
    lapses, limited_until = [], 0
    for now in seconds:
        if now >= limited_until:
            lapses.append(now)
            on_lapse(now)
        world.exchange.floods.renew_limits(now)
        if CAMERA in world.limited:
            limited_until = now + 5
        world.limited.clear()
    return lapses


def test_the_limit_of_a_lasting_overload_lapses_ever_more_rarely_and_ends_after_it(world):
    def flood(now):
        if now < 400 or now == 500:
            world.exchange.excess.note_overflow(CAMERA, 0, now)

    lapses = seconds_without_limit(world, range(200, 510), flood)
    assert lapses == [200, 205, 229, 293, 357, *range(421, 501), *range(505, 510)]


def test_the_limit_lasts_as_long_as_the_server_is_silent():
    world = World(1, ENDPOINTS + POLICY, queries=3 * STUCK, per_channel=STUCK)
    world.limited = []
    world.exchange.floods.on_queries = world.limited.append
    for number in range(STUCK + THRESHOLD):
        world.ask(f"n{number}.good.test", source=CAMERA)
    assert seconds_without_limit(world, range(100, 200), bool) == [100]
    for _ in range(STUCK):
        world.tick(200)
    assert seconds_without_limit(world, range(200, 203), bool) == [200, 201, 202]
