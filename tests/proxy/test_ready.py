"""A ready reply is what the exchange would have made of the query, with all that it records."""

import random
from dataclasses import replace

import dns.edns
import dns.message
import pytest
from helpers.engine.exchange_world import CI, WWW, World

from dnsproxy.cache.aliases import Alias
from dnsproxy.cache.answers import Answers
from dnsproxy.sources.grants import TimedGrant
from dnsproxy.wire.names import from_text

ALLOWED, DENIED = "www.example.com", "denied.example.net"


def cached_world():
    world = World(answers=Answers(10))
    world.ask(ALLOWED)
    world.answer(WWW)
    world.acknowledge()
    return world


def variant(rng, name):
    spelled = "".join(rng.choice((letter, letter.upper())) for letter in name)
    options = [
        dns.edns.GenericOption(10, rng.randbytes(8)),
        dns.edns.GenericOption(12, bytes(rng.randrange(9))),
    ]
    query = dns.message.make_query(spelled, "A", use_edns=0, options=options[: rng.randrange(3)], id=1)
    return query.to_wire()


def judged(world, wire, stream=False):
    return world.exchange.query(wire, CI, world.client, "peer", 101.0, stream=stream)[1]


def ready(world, wire, stream=False):
    return b"".join(world.exchange.ready([(wire, CI, "peer")], 101.0, stream=stream)[0])


def recorded(world):
    events = [(*event[:6], event.outcome) for event in world.events]
    return world.exchange.counts, events, [seen[:4] for seen in world.exchange.seen.names("default/ci")]


def test_all_variants_of_a_query_share_one_reply_and_are_recorded_as_if_judged():
    rng, fast, slow, misses = random.Random(1), cached_world(), cached_world(), 0
    for _ in range(300):
        wire, stream = variant(rng, rng.choice((ALLOWED, DENIED))), rng.random() < 0.5
        reply = ready(fast, wire, stream)
        misses += not reply
        assert (reply or judged(fast, wire, stream)) == judged(slow, wire, stream)
    assert recorded(fast) == recorded(slow)
    assert misses == 6, "on each transport, the first allowed query and two denied ones"
    client = fast.exchange.clients.find(CI, stream=False)
    assert (len(client.packets), len(client.denials)) == (2, 1)


@pytest.mark.parametrize("name", [ALLOWED, DENIED])
def test_a_damaged_query_gets_no_other_reply_than_if_it_is_judged(name):
    rng, world, hits = random.Random(2), cached_world(), 0
    for wire in [variant(rng, name) for _ in range(8)]:
        judged(world, wire)
        for at in range(len(wire)):
            changed = (wire[:at] + bytes((octet,)) + wire[at + 1 :] for octet in (0, 8, 255, wire[at] ^ 32))
            for damaged in (wire[:at], wire + bytes(at), *changed):
                if reply := ready(world, damaged):
                    hits += 1
                    assert reply == judged(world, damaged)
    assert hits > 100


def test_a_denial_ends_when_its_name_becomes_a_cname_target():
    world, wire = cached_world(), variant(random.Random(3), DENIED)
    assert judged(world, wire) == judged(world, wire) == ready(world, wire)
    world.exchange.aliases.add(Alias("default/ci", from_text(DENIED), 200.0, from_text(ALLOWED)))
    assert not ready(world, wire)


def test_denials_push_out_no_answer():
    rng, world = random.Random(4), cached_world()
    judged(world, variant(rng, ALLOWED))
    for number in range(100):
        judged(world, variant(rng, f"n{number // 2}.{DENIED}"))
    assert ready(world, variant(rng, ALLOWED))


def test_no_cookie_reaches_a_server_without_the_cache_either():
    world = World()
    world.ask(ALLOWED, options=[dns.edns.GenericOption(10, b"12345678")])
    [(_, asked)] = world.log
    assert (asked.edns, asked.options) == (0, ())


def test_a_large_answer_is_delivered_in_steps_and_at_the_latest_when_the_proxy_stops():
    steps = []
    world = World(call_later=lambda _, step: steps.append(step))
    addresses = [f"93.184.{number // 250}.{number % 250}" for number in range(600)]
    for _ in range(8):
        world.ask(ALLOWED, stream=True)
        world.answer([(ALLOWED + ".", 60, "IN", "A", *addresses)], stream=True)
    places = world.flights.places("default/ci")
    assert (world.client, world.waiting, places.taken) == ([], [], 8)
    steps.pop()(101.0)
    world.acknowledge()
    assert (len(world.client), places.taken, len(steps)) == (4, 4, 1)
    for action in world.exchange.stop(101.0):
        world.act(action)
    assert (len(world.client), places.taken) == (8, 0)


@pytest.mark.parametrize(
    ("granted_to", "settings", "stays"),
    [("default/strict", {}, True), ("default/ci", {}, False), ("default/strict", {"strip": True}, False)],
)
def test_a_reply_outlives_only_changes_for_other_endpoints(granted_to, settings, stays):
    world, wire = cached_world(), variant(random.Random(1), ALLOWED)
    judged(world, wire)
    world.policy.grant({granted_to: (TimedGrant(1, granted_to, ALLOWED, 22, "", 900, 0, 0).for_policy(),)})
    world.enforce(replace(world.force, **settings))
    world.ask(DENIED)  # any query makes the client known again
    assert bool(ready(world, wire)) == stays
