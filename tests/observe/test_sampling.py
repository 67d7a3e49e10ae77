"""The names in a sample of the queries."""

import pytest
from dns.message import make_query
from helpers.commands.admin_world import POLICY, World
from helpers.engine import core

from dnsproxy.observe.sampling import SAMPLE, SampledExchange
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text

ALLOWED, REFUSED = "www.example.com", "ads.example.net"


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(core, "Exchange", SampledExchange)
    return World()


def send(world, wires, source="10.1.0.5"):
    """Bring a batch of queries, as a listener does."""
    batch = ((wire, from_text(source), (source, 1024)) for wire in wires)
    for wire, address, peer in world.exchange.ready(batch, world.now)[2]:
        world.exchange.query(wire, address, world.out, peer, world.now, stream=False)


def queries(*asked):
    return [make_query(name, "A").to_wire() for name in asked]


def test_names_count_with_the_verdict_of_their_time(world):
    send(world, [*queries(ALLOWED, ALLOWED.upper(), REFUSED), b"nonsense"])
    send(world, queries("of-a-stranger.test"), "203.0.113.1")
    world.swap(POLICY.replace("*.example.com", REFUSED))
    counted = world.exchange.take_names()
    assert counted == {(names.from_text(ALLOWED), False): 2, (names.from_text(REFUSED), True): 1}
    assert not world.exchange.take_names()


def test_under_load_the_sample_stands_for_all_queries(world):
    batch = queries(REFUSED, REFUSED, REFUSED, ALLOWED)
    for _ in range(SAMPLE):
        send(world, batch)
    send(world, queries("not-in-the-sample.test"))
    assert sorted(world.exchange.take_names().values()) == [SAMPLE, 3 * SAMPLE + 1]
