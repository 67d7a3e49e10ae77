"""Invariant 13: no client changes the answers or the waiting time of another.

A victim asks for names while an attacker does its worst through the same exchange and the same two servers.
Its replies, and when they came, have to be the same as without the attacker.
"""

from __future__ import annotations

import os
from collections import defaultdict

import dns.message
import dns.rrset
from helpers.engine.exchange_world import CI, STRICT, World

from dnsproxy.proxy.transport.upstream import SILENT
from dnsproxy.wire.addresses import from_text as address

STEP = 0.01  # seconds
STEPS = 2_000 if os.environ.get("DNSPROXY_DEEP") else 250
DELAY = 0.02  # until a server answers


class Servers:
    """Servers that never answer for dead names, and on a stream answer one question after the other."""

    def __init__(self, world):
        self.world = world
        self.due = []  # (time, channel, query), for datagrams
        self.streams = defaultdict(list)

    def run(self, now):
        """Take the questions that were sent, and give the answers that are due."""
        for channel, query in [*self.world.log, *self.world.probes]:
            waiting = self.streams[channel] if channel.stream else self.due
            waiting.append((now + DELAY, channel, query))
        self.world.log.clear()
        self.world.probes.clear()
        ready = [each for each in self.due if each[0] <= now]
        self.due = [each for each in self.due if each[0] > now]
        for channel, waiting in self.streams.items():
            if waiting and waiting[0][0] <= now - SILENT:  # the transport closes such a stream
                waiting.clear()
                self.world.lose(channel, now)
            while waiting and waiting[0][0] <= now and not is_dead(waiting[0][2]):
                ready.append(waiting.pop(0))
        for _, channel, query in ready:
            if not is_dead(query):
                answer = dns.message.make_response(query)
                answer.answer = [dns.rrset.from_text(query.question[0].name, 60, "IN", "TXT", '"x"')]
                self.world.act(self.world.exchange.answer(channel, answer.to_wire(), now))


def is_dead(query):
    return query.question[0].name.labels[0].lower().startswith(b"dead")


def attack(world, step, now):
    """Ask for dead names over UDP and TCP, and for the victim's next name in other variants."""
    for number in range(4):
        source = (CI, address("2001:db8::10"))[number % 2]
        world.ask(f"dead{step}-{number}.lookup.test", "TXT", source, now, stream=number > 1)
    world.ask(name_of(step + 1), "TXT", CI, now, use_edns=0, payload=600 + step)


def name_of(step):
    return f"v{step // 5}.lookup.test"


def replies_to_victim(*, attacked):
    """Return when each reply came to the victim, and what it said."""
    world = World(queries=400, attempt=0.5, timeout=2.0)
    world.exchange.set_events(None)
    servers, found = Servers(world), {}
    for step in range(STEPS):
        now = 100.0 + step * STEP
        if attacked:
            attack(world, step, now)
        if step % 5 == 0:
            world.ask(name_of(step), "TXT", STRICT, now, stream=step % 2 == 0)
        servers.run(now)
        world.tick(now)
        for reply in world.replies():
            text = reply.question[0].name.to_text()
            if text.startswith("v") and reply.edns < 0:
                found[text] = (step, reply.rcode(), len(reply.answer))
        world.client.clear()
        assert not any(server.is_down for server in world.servers), "dead names are no dead server"
    return found


def test_invariant_13_a_client_that_attacks_changes_nothing_for_another():
    calm = replies_to_victim(attacked=False)
    assert len(calm) == STEPS // 5
    assert replies_to_victim(attacked=True) == calm
