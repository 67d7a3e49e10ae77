"""What holds for every lookup, whatever habits the servers have, and however those change."""

import os
import random
from collections import Counter

import pytest
from helpers.engine.moody_servers import REFUSED, SERVFAIL, TICK, Habit, Network
from helpers.variants import exhaustive_after

from dnsproxy.wire import names

pytestmark = pytest.mark.fuzz

TIMEOUT, ATTEMPT = 4.0, 1.0
SEEDS = range(1000 if os.environ.get("DNSPROXY_DEEP") else 15)


def some_habit(chance, sockets=()):
    delay = chance.choice([0.001, 0.02, 0.3, 0.9, 1.5, 2.5, 3.7, 5.0])
    return chance.choice(
        [
            Habit(),
            Habit(delay),
            Habit(delay, refuses_repeats=True),
            Habit(delay, loss=0.4),
            Habit(delay, rcode=REFUSED),
            Habit(delay, rcode=SERVFAIL),
            Habit(delay, rate_limit=1),
            Habit(dead_flows=tuple(sockets[: chance.randint(1, 4)])),
            Habit(loss=1, has_cached_probe=True),
            Habit(delay, rcode=SERVFAIL, has_cached_probe=True),
            Habit(loss=1),
            Habit(is_closed=True),
        ]
    )


def has_had_its_time(server, lookup, moment):
    """Tell whether a server has had one attempt, and has owed a reply for a timeout without sending any."""
    asked_at = min(each.sent_at for each in lookup.messages if each.channel.server is server)
    sent = [each for each in lookup.network.messages + lookup.network.probes if each.channel.server is server]
    heard_at = max(
        (each.replied_at for each in sent if each.replied_at and each.replied_at <= moment), default=0
    )
    owed = [each for each in sent if not each.replied_at or each.replied_at > moment]
    owes_since = min((each.sent_at for each in owed), default=moment)
    return asked_at <= moment - ATTEMPT and max(heard_at, owes_since) <= moment - TIMEOUT


def is_answered_in_time(lookup):
    """Tell whether a server has answered in time, without having given the question up before."""
    gave_up_at = {}
    replied = [each for each in lookup.messages if each.replied_at]
    for message in sorted(replied, key=lambda each: each.replied_at):
        server = message.channel.server
        if message.replied_at >= lookup.started + TIMEOUT:
            break
        if message.rcode == SERVFAIL or (message.rcode and message.channel.stream):
            gave_up_at[server] = message.replied_at
        elif not message.rcode and message.sent_at > gave_up_at.get(server, 0):
            # Only the failure of another server can end the wait for one that has long been silent.
            failures = [each.failed_at for each in lookup.messages if each.failed_at < message.replied_at]
            if not any(has_had_its_time(server, lookup, moment) for moment in failures):
                return True
    return False


class Story(Network):
    """Two minutes of lookups, with changing habits and reloads."""

    def __init__(self, seed, **settings):
        chance = random.Random(seed)
        habits = [some_habit(chance) for _ in range(chance.randint(1, 3))]
        encrypted = [number for number in range(len(habits)) if chance.random() < 0.25]
        prefix = chance.choice(["198.51.100", "10.0.0"])
        super().__init__(*habits, seed=seed, encrypted=encrypted, prefix=prefix, **settings)
        self.lookups, self.by_flight = [], {}
        self.well_served = []  # the lookups that had a healthy server all the time
        self.reloaded_at, self.renewals = [0], 0
        for _ in range(200):
            self.step(chance)
            self.run(chance.expovariate(2))
        self.run(3 * TIMEOUT)

    def step(self, chance):
        numbers, draw = range(len(self.servers)), chance.random()
        if draw < 0.12:
            self.well_served = [each for each in self.well_served if each.outcomes]
            if draw < 0.09:
                number = chance.choice(numbers)
                self.habits[number] = some_habit(chance, self.servers[number].udp)
            else:
                self.reload(*chance.sample(numbers, chance.randint(1, len(numbers))))
                self.reloaded_at.append(self.now)
            return
        lookup = self.ask(chance.choice(["new{}", "new{}", "a", "b", "c"]), stream=chance.random() < 0.2)
        self.lookups.append(lookup)
        self.by_flight[lookup.name, lookup.ident] = lookup
        if lookup.ident and any(self.habits[self.servers.index(each)] == Habit() for each in self.routes):
            self.well_served.append(lookup)

    def on_reply(self, message):
        lookup = self.by_flight.get((message.name, message.wire[:2]))
        if lookup and lookup.outcomes == ["stale"] and is_answered_in_time(lookup):
            del self.by_flight[message.name, message.wire[:2]]
            if lookup.started > self.reloaded_at[-1]:
                label = names.to_text(lookup.name).partition(".")[0]
                # A server that has long been silent may have answered before, although it had no claim.
                answering = [
                    self.servers.index(each.channel.server) for each in lookup.messages if each.rcode == 0
                ]
                assert self.ask(label).outcome in answering, lookup
                self.renewals += 1


@pytest.mark.parametrize("fastest_first", exhaustive_after(1, [False, True]), ids=["written", "fastest"])
def test_an_answer_in_time_reaches_its_client_and_the_queries_are_bounded(fastest_first):
    seen = Counter()
    for seed in SEEDS:
        story = Story(seed, fastest_first=fastest_first)
        for lookup in story.lookups:
            seen[lookup.outcome] += 1  # It has exactly one.
            assert lookup.wait <= TIMEOUT + TICK, (seed, lookup)
            if is_answered_in_time(lookup):
                assert lookup.outcome != "error", (seed, lookup)
            messages = lookup.messages
            # A stream that closes is opened again, which costs a server nothing if its port is closed.
            for count in Counter(each.met_closed_port for each in messages).values():
                assert count <= 6 * len(story.servers), (seed, lookup)
            datagrams = Counter(each.channel.server for each in messages if not each.channel.stream)
            # A reload can end a turn early.
            turns = TIMEOUT / ATTEMPT + sum(0 < at - lookup.started < TIMEOUT for at in story.reloaded_at)
            assert max(datagrams.values(), default=0) <= turns + 1, (seed, lookup)
        assert [each for each in story.well_served if each.outcome == "error"] == [], seed
        assert not story.flights.waiting
        assert not story.flights.places(story.endpoint().key).taken
        assert not any(message.channel.pending for message in story.messages)
        seen["renewed"] += story.renewals
    assert min(seen[kind] for kind in (0, 1, 2, "stale", "error", "renewed")) > 20
