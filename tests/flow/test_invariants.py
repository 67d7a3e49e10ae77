"""The invariants of the design that the writer has to keep, under load, on virtual time.

Latencies are random, one write in ten fails in one of several ways, names leave the caches all the time,
and neighbours flush, delete and add. Numbers are those of the design, section 9.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter, deque
from dataclasses import replace
from math import inf
from random import Random
from zlib import crc32

import dns.message
import dns.rrset
import pytest
from helpers.engine.chains import IntactFirewall
from helpers.engine.core import leases
from helpers.engine.fakes import CallSink, FakeSets, Writer, run_virtual
from helpers.engine.keys import key_of
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dnsproxy.cache.answers import Answers
from dnsproxy.errors import Cause, SetError
from dnsproxy.namemanager.elements import SetSpec, address_of, endpoint_set
from dnsproxy.proxy.upstream.servers import Channel, Server
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.rules.snapshot import InForce
from dnsproxy.wire.addresses import from_text as address
from dnsproxy.wire.names import from_text

pytestmark = [pytest.mark.virtual, pytest.mark.fuzz]

WHO = [f"e{number}" for number in range(8)]
HUB = SetSpec("inet", "fw4", "hub", 4, ports=False, ours=False)


def policy(who):
    """Return documents for some endpoints that are all allowed the same."""
    endpoints = (
        f"""
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: {name}, labels: {{app: {name[:1]}}}}}
spec: {{addresses: [192.0.2.{number + 1}]}}
"""
        for number, name in enumerate(who)
    )
    return "---".join((*endpoints, ALLOWED))


ALLOWED = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: all}
spec:
  endpointSelector: {matchLabels: {app: e}}
  allow:
  - {pattern: "*.ports.test", ports: [443/TCP, 443/UDP]}
  - {pattern: "*.plain.test"}
  - {pattern: "*.hub.test", ports: [22/TCP], set: ["4#inet#fw4#hub", shared]}
  resolve: ["*.lookup.test"]
"""
POLICY = policy(WHO)
FEW = policy(WHO[:3])
OTHER = FEW.replace("443/UDP", "80/TCP").replace('"*.lookup.test"', '"*.other.test"')
DEEP = bool(os.environ.get("DNSPROXY_DEEP"))
SEEDS = range(20 if DEEP else 1)
EACH = 4200 if DEEP else 700  # queries of each client in the longest test
ZONES = ("ports.test", "ports.test", "plain.test", "hub.test", "lookup.test")


class Weather:
    """Random latencies and failures, all from one seed; at `hangs_at` one call hangs."""

    def __init__(self, seed, *, failing=0.1, hangs_at=inf):
        self.random = Random(seed)
        self.failing = failing
        self.hangs_at = hangs_at

    async def delay(self):
        if asyncio.get_running_loop().time() > self.hangs_at:
            self.hangs_at = inf
            await asyncio.sleep(6.0)
        await asyncio.sleep(self.random.expovariate(1 / 0.001))

    def trouble(self, deletes, adds):
        if self.random.random() >= self.failing:
            return None
        without_a_reason = self.random.random() < 0.8
        return SetError(Cause.OTHER, "refused") if without_a_reason else OSError(105, "no buffer space")

    def late_trouble(self):
        return OSError(5, "lost") if self.random.random() < self.failing / 20 else None

    def sets(self):
        return FakeSets(
            delay=self.delay, trouble=self.trouble, late_trouble=self.late_trouble, kernel={HUB: {}}
        )


async def client(writer, who, random, count, rate=100.0):
    """Ask for names whose addresses rotate, at random times."""
    for _ in range(count):
        await asyncio.sleep(random.expovariate(rate))
        text = f"n{random.randrange(12)}.{random.choice(ZONES)}"
        turn = int(writer.clock() / 3) + crc32(text.encode()) % 7
        pool = [bytes((93, turn & 255, number, len(text))) for number in range(3)]
        pool.append(bytes.fromhex("26064700") + bytes(10) + bytes((turn & 255, len(text))))
        pool += [bytes((94, *random.randbytes(2), 1)) for _ in range(3)]
        writer.ask(text, *random.sample(pool, random.randrange(1, 4)), who=who, ttl=random.choice([0, 1, 5]))


async def load(writer, seed, count, who=WHO, rate=100.0):
    """Let clients ask, all at once."""
    randoms = [Random(seed * 1000 + number) for number, _ in enumerate(who)]
    await asyncio.gather(*(client(writer, *pair, count, rate) for pair in zip(who, randoms, strict=True)))


def short_lived(sets, text=POLICY):
    return Writer(text, sets, minimum_ttl=1, addresses_per_name=8, collect_interval=2, repair_interval=6)


# 1. No answer leaves before its addresses are in the kernel, or the hold ended.


@pytest.mark.parametrize("seed", SEEDS)
async def test_invariant_1_no_answer_leaves_before_its_addresses_are_in_the_kernel(seed):
    sets = Weather(seed, hangs_at=EACH / 100 + 999).sets()
    async with short_lived(sets).running(start=False) as writer:
        await load(writer, seed, EACH)
        await asyncio.sleep(20)
        waiting = writer.manager.waiting
        assert writer.unapplied() == []
        assert len(writer.answers) == writer.asked == EACH * len(WHO)
        assert waiting.kept > 0.5 * writer.asked
        assert waiting.kept == waiting.released + waiting.timeouts + waiting.refused
        assert waiting.released > 0.8 * waiting.kept
        assert waiting.timeouts > 0
        assert writer.manager.writer.failures > 0.02 * EACH
        assert any(deletes for deletes, _ in writer.sets.transactions)
        assert max(held for _, held in writer.ends.values()) < 0.1001


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", SEEDS)
async def test_invariant_1_holds_beside_neighbours_from_the_instant_they_are_heard_of(seed):
    weather = Weather(seed, failing=0.02)
    async with short_lived(weather.sets()).running(start=False) as writer:
        await asyncio.sleep(1)
        changes = set()
        loading = asyncio.ensure_future(load(writer, seed, 300))
        while not loading.done():
            await asyncio.sleep(weather.random.expovariate(1 / 0.3))
            meddle(writer, weather.random)
            changes.add(writer.clock())
        await asyncio.sleep(5)
        late = [n for n in writer.unapplied() if writer.answers[n].at not in changes]
        assert late == []
        assert writer.manager.waiting.released > 600
        assert writer.manager.drift > 5  # few meddlings may fall into a short run
        assert writer.in_kernel() == writer.wanted_of_ours()


async def test_the_check_finds_a_writer_that_trusts_its_caches():
    """The check itself: pushing what is new to the cache lets answers out too early."""
    async with short_lived(Weather(1, failing=0).sets()).running(start=False) as writer:
        observe = writer.plan.observe

        def naive(view, grants, name, addresses, *rest):
            known = set(writer.caches.of(view.endpoint.key).addresses(name))
            lacking = observe(view, grants, name, addresses, *rest)
            return tuple(each for each in lacking if address_of(each.key) not in known)

        writer.plan.observe = naive
        for number in range(30):
            for _ in range(2):
                writer.ask("n1.ports.test", bytes((94, 0, 0, number)), who="e0")
            await asyncio.sleep(0.05)
        assert len(writer.unapplied()) == 30


# 2. After a quiet repair, kernel = wanted, whatever was flushed, deleted or added from outside.


def meddle(writer, random):
    """Do something that another program might do to our sets."""
    sets = writer.sets
    ours = [spec for spec in sets.kernel if spec.ours]
    act = random.choice(["flush", "drop", "clear", "remove", "remove", "add", "rename"])
    if act == "flush" or not ours:
        sets.flush()
        return
    spec = random.choice(ours)
    content = sets.kernel[spec]
    if act == "drop":
        del sets.kernel[spec]
    elif act == "clear":
        content.clear()
    elif act == "add":
        one = bytes((93, 0, 0, random.randrange(256)))
        sets.add(spec, key_of(one, 6, 25) if spec.ports else one, random.choice(["", "n1.ports.test.", "x"]))
    elif content:
        key = random.choice(list(content))
        sets.remove(spec, key)
        if act == "rename":
            sets.add(spec, key, "somebody.else.test.")
    sets.changed.set()


# Claims were lost: by writes between reading and taking over, and by writes that failed amid that.
@example(24, 11, False)
@example(23, 12, False)
@example(121, 1, True)
@example(36, 5, True)
@given(st.integers(0, 2**32), st.integers(0, 12), st.booleans())
@settings(max_examples=1_000 if DEEP else 12)
def test_invariant_2_after_a_quiet_repair_the_kernel_is_what_is_wanted(seed, count, told):
    async def main():
        random = Random(seed)
        weather = Weather(seed, failing=0.05)
        async with short_lived(weather.sets(), FEW).running(start=False) as writer:
            writer.sets.kernel[HUB][address("93.9.9.9")] = "by hand"
            loading = asyncio.ensure_future(load(writer, seed, 40, who=WHO[:3]))
            for _ in range(count):
                await asyncio.sleep(random.expovariate(1 / 0.04))
                meddle(writer, random)
                if random.random() < 0.2:
                    writer.swap(random.choice([FEW, OTHER]))
            await loading
            meddle(writer, random)
            if not told:
                writer.sets.changed.clear()
            weather.failing = 0
            await asyncio.sleep(10)
            assert writer.in_kernel() == writer.wanted_of_ours()
            theirs = writer.wanted().get(HUB, {}) | {address("93.9.9.9"): "by hand"}
            assert writer.sets.kernel[HUB] == theirs
            assert writer.manager.status()["state"] == "sets only"

    run_virtual(main())


class Chains(IntactFirewall):
    """A firewall of ours: as it follows the rules, an endpoint's sets come and go with its chain."""

    def __init__(self, sets, delay):
        self.sets, self.delay, self.named = sets, delay, set()

    async def enforce(self, force):
        await self.delay()
        specs = {
            endpoint_set(("inet", "dnsproxy"), each.key, kind.version, ports=kind.ports)
            for each in force.endpoints.endpoints
            for kind in force.policy.kinds(each)
        }
        for spec in self.named - specs:  # the writer may have made others, of which no chain has known
            self.sets.kernel.pop(spec, None)
        self.sets.kernel = {spec: {} for spec in specs} | self.sets.kernel
        self.named = specs

    async def freeze(self, specs, prefix):
        self.named |= {spec._replace(name=spec.name.replace("ep.", prefix, 1)) for spec in specs}


# An endpoint left before the firewall knew it, and its sets stayed with their elements.
@example(0, 0.001)
@example(76, 0.001)
@given(st.integers(0, 2**32), st.sampled_from([0.0, 0.001, 0.01]))
@settings(max_examples=1_000 if DEEP else 25)
def test_endpoints_come_and_go_without_a_repair_and_leave_nothing_open(seed, pause):
    async def main():
        random, weather = Random(seed), Weather(seed, failing=0)
        sets = weather.sets()
        alone = FEW.replace('set: ["4#inet#fw4#hub", shared]', "cnames: true")
        writer = Writer(alone, sets, firewall=Chains(sets, weather.delay))
        writer.plan.governs = lambda _: True
        every = writer.endpoints
        writer.enforce(replace(writer.force))
        async with writer.running():
            here = dict.fromkeys(every.endpoints[1:])
            for _ in range(20):
                one = random.choice(every.endpoints[1:])
                here = {each: None for each in here if each is not one} if one in here else here | {one: None}
                writer.enforce(InForce(writer.policy, EndpointTable(list(here), every.host)))
                for each in here:
                    for zone in ("ports.test", "plain.test"):
                        writer.ask(f"n.{zone}", bytes((93, 0, 0, random.randrange(9))), who=each.name)
                await asyncio.sleep(pause * random.random())
            await asyncio.sleep(1)
            assert writer.in_kernel() == writer.wanted_of_ours()
            counting = {spec for spec, content in writer.plan.kernel.applied.items() if content}
            assert counting <= writer.plan.kernel.required.keys()
            assert writer.unapplied() == []
            repairs = writer.manager.repairs
            writer.enforce(InForce(writer.policy, EndpointTable([], every.host)))
            await asyncio.sleep(1)
            assert writer.manager.repairs == repairs
            assert writer.in_kernel() == {}

    run_virtual(main())


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", SEEDS)
async def test_after_a_flush_under_load_everything_is_back_within_a_second(seed):
    weather = Weather(seed, failing=0)
    writer = Writer(POLICY, weather.sets())
    async with writer.running():
        for number in range(3000):
            one = bytes((94, number >> 8, number & 255, 1))
            writer.ask(f"n{number}.ports.test", one, who=WHO[number % 8])
        loading = asyncio.ensure_future(load(writer, seed, 600))
        await asyncio.sleep(3)
        before = writer.in_kernel()
        assert sum(map(len, before.values())) > 6000
        flushed = writer.clock()
        writer.sets.flush()
        await asyncio.sleep(1)
        after = writer.in_kernel()
        assert all(content.keys() <= after[spec].keys() for spec, content in before.items())
        await loading
        assert [n for n in writer.unapplied() if writer.answers[n].at != flushed] == []
        assert writer.manager.repairs in (2, 3)
        assert writer.manager.waiting.timeouts == 0
        assert writer.manager.drift > 0.9 * sum(map(len, before.values()))


# 7. A learned address opens nothing for an endpoint that did not ask.


@pytest.mark.parametrize("seed", SEEDS)
async def test_invariant_7_what_one_endpoint_learned_opens_nothing_for_another(seed):
    weather = Weather(seed, failing=0.05)
    async with short_lived(weather.sets()).running(start=False) as writer:
        asked = {who: set() for who in WHO}
        ask = writer.ask

        def noting(text, *addresses, who, ttl):
            asked[who].update(addresses)
            return ask(text, *addresses, who=who, ttl=ttl)

        writer.ask = noting
        loading = asyncio.ensure_future(load(writer, seed, 300, who=WHO[:5]))
        while not loading.done():
            await asyncio.sleep(0.4)
            meddle(writer, weather.random)
        await asyncio.sleep(5)
        added = [each for _, adds in writer.sets.transactions for each in adds]
        assert len(added) > 1000
        for each in added:
            if each.spec.name.startswith("ep."):
                who = each.spec.name.split(".")[2]
                assert address_of(each.key) in asked[who], who


@given(st.integers(0, 2**32))
def test_invariant_7_also_for_what_the_sets_hold_at_the_start(seed):
    """Elements of one endpoint's set, and of shared ones, are adopted for nobody else."""

    async def main():
        random = Random(seed)
        sets = FakeSets(kernel={HUB: {}})
        writer = Writer(POLICY, sets)
        mine = {who: set() for who in WHO}
        for spec in tuple(writer.plan.kernel.required):
            for _ in range(random.randrange(4)):
                one = bytes((93, 0, 0, random.randrange(20)))
                if spec.version == 4:
                    key = key_of(one, 6, 443) if spec.ports else one
                    text = f"n.{random.choice(ZONES)}."
                    sets.kernel.setdefault(spec, {})[key] = text
                    if spec.name.startswith("ep.default.e"):
                        mine[spec.name.split(".")[2]].add(one)
        async with writer.running():
            pass
        for who in WHO:
            found = {found for _, found in leases(writer.caches.of(f"default/{who}"))}
            assert found <= mine[who]
        assert writer.in_kernel() == writer.wanted_of_ours()

    run_virtual(main())


async def test_invariant_7_a_name_that_only_resolves_opens_nothing():
    async with Writer(POLICY, FakeSets(kernel={HUB: {}})).running() as writer:
        number = writer.ask("n.lookup.test", address("93.1.1.1"), who="e0")
        assert writer.answers[number].wire == b"answer"
        await asyncio.sleep(100)
        assert writer.in_kernel() == {}
        assert writer.sets.transactions == []
        assert writer.caches.of("default/e0").addresses(from_text("n.lookup.test")) != ()


# 15. A reply from a cache is sent only while the client's own sets have its addresses.


class Answering:
    """An upstream server that answers at once, with other addresses every few seconds."""

    def __init__(self, writer, random):
        self.writer, self.random = writer, random
        self.channel = Channel(Server("198.51.100.1"), self, stream=False)
        self.channel.server.udp.append(self.channel)

    def send(self, wire, peer):
        response = dns.message.make_response(dns.message.from_wire(wire))
        name, turn = response.question[0].name, int(self.writer.clock() / 20)
        addresses = [f"93.{turn % 250}.{len(str(name))}.{number}" for number in range(4)]
        some, ttl = self.random.sample(addresses, 2), self.random.choice([2, 60, 60, 60])
        response.answer = [dns.rrset.from_text(name, ttl, "IN", "A", *some)]
        now = self.writer.clock()
        asyncio.get_running_loop().call_soon(self.answer, response.to_wire(), now)

    def answer(self, wire, now):
        sink, reply, peer = self.writer.exchange.answer(self.channel, wire, now)
        sink.send(reply, peer)


@pytest.mark.parametrize("seed", SEEDS)
async def test_invariant_15_a_reply_from_a_cache_leaves_only_while_its_addresses_are_in_the_sets(seed):
    weather, changes, counts = Weather(seed + 1, failing=0.02), set(), Counter()
    random = weather.random

    def check(wire, who):
        reply, now = dns.message.from_wire(wire), writer.clock()
        if reply.answer and now not in changes:
            text = reply.question[0].name.to_text(omit_final_dot=True)
            found = [address(each.address) for each in reply.answer[0]]
            counts[writer.sets.has(writer.opens(text, *found, who=who))] += 1

    async with short_lived(weather.sets()).running(start=False) as writer:
        server = Answering(writer, random).channel.server
        writer.exchange = writer.make_exchange([server], writer.manager, answers=Answers(100))
        ready = 0
        for number in range(EACH * 4):
            await asyncio.sleep(random.expovariate(100))
            if number % 400 == 399:
                meddle(writer, random)
                changes.add(writer.clock())
            if number % 900 == 899:
                writer.swap(random.choice([POLICY, OTHER]))
            if number % 100 == 49:  # leases end early
                deque(writer.caches.expire(lambda _: True, writer.clock()), maxlen=0)
            who, name = random.randrange(3), f"n{random.randrange(3)}.{random.choice(ZONES)}"
            wire, source = dns.message.make_query(name, "A").to_wire(), bytes((192, 0, 2, who + 1))
            replies, _, _ = writer.exchange.ready([(wire, source, None)], writer.clock())
            if replies:
                ready += 1
                check(replies[0], WHO[who])
                continue
            sink, reply, peer = writer.exchange.query(
                wire, source, CallSink(check), WHO[who], writer.clock(), stream=False
            )
            sink.send(reply, peer)
        assert counts[False] == 0
        assert min(ready, counts[True] - ready) > EACH / 2


# Restarts and zombies: nothing that a connection may use goes, and nothing else stays.


def learned(key, text):
    """Tell what clients have learned from what `meddle` added or renamed."""
    return address_of(key)[:3] != bytes((93, 0, 0)) and text.startswith("n")


async def test_what_another_instance_writes_while_it_winds_down_is_adopted():
    """Two writers on one kernel: the old one learns on after the new one is ready, and up to its end."""
    one, two, late = (address(f"93.184.216.{number}") for number in (34, 35, 36))
    port4 = SetSpec("inet", "dnsproxy", "ep.default.e0.port4", 4, ports=True, ours=True)

    def addresses(sets):
        return {address_of(key) for key in sets.kernel[port4]}

    sets = FakeSets(kernel={HUB: {}})
    old = Writer(FEW, sets)
    new = Writer(FEW, sets, repair_interval=6, zombies_per_endpoint=10)
    new.manager.sharing.begin()
    async with new.running():
        async with old.running():
            old.ask("a.ports.test", one, who="e0")
            await asyncio.sleep(10)  # a repair of the new one reads it
            old.ask("b.ports.test", two, who="e0")
            await asyncio.sleep(0.05)  # none has read this one
            assert addresses(sets) == {one, two}
        new.manager.end_sharing()
        await asyncio.sleep(20)
        assert addresses(sets) == {one, two}
        sets.add(port4, key_of(late, 6, 443), "c.ports.test.")  # nobody's, once it removes
        await asyncio.sleep(20)
        assert addresses(sets) == {one, two}
        assert new.in_kernel() == new.wanted_of_ours()


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", SEEDS)
async def test_invariants_1_2_and_7_across_kills_with_zombies_passes_and_neighbours(seed):
    """One kernel, three processes: each is killed in the middle of its work and leaves nothing but claims."""
    weather = Weather(seed, failing=0.02)
    sets, random = weather.sets(), weather.random
    sets.kernel[HUB][address("93.9.9.9")] = "by hand"
    claims = []
    for _ in range(3):
        writer = Writer(
            POLICY, sets, minimum_ttl=1, collect_interval=2, repair_interval=6, zombies_per_endpoint=1000
        )
        writer.plan.kernel.restore(claims, writer.plan.kernel.sets())
        left = {spec: dict(content) for spec, content in sets.kernel.items()}
        async with writer.running():
            for spec, content in left.items():
                kept = {key for key, text in content.items() if learned(key, text)}
                assert not spec.name.startswith("ep.") or kept <= sets.kernel[spec].keys()
            changes = set()
            loading = asyncio.ensure_future(load(writer, seed, 150))
            for _ in range(5):
                await asyncio.sleep(random.expovariate(1 / 0.3))
                meddle(writer, random)
                changes.add(writer.clock())
                begun = writer.caches.passes.begin()
                live = random.sample([bytes((93, 0, n, 12)) for n in range(9)], 3)
                for zombies in writer.caches.zombies.values():
                    for _ in zombies.mark(begun, writer.clock(), live):
                        pass
                writer.caches.passes.complete(begun, writer.clock())
            await loading
            assert [n for n in writer.unapplied() if writer.answers[n].at not in changes] == []
            claims = list(writer.plan.kernel.claims())
        sets.changed.clear()  # what others did is there for the next process to find
    writer = Writer(
        POLICY, sets, minimum_ttl=1, collect_interval=2, repair_interval=6, zombies_per_endpoint=1000
    )
    writer.plan.kernel.restore(claims, ())
    weather.failing = 0
    ours = [content for spec, content in sets.kernel.items() if spec.name.startswith("ep.")]
    kept = any(learned(key, text) for content in ours for key, text in content.items())
    async with writer.running():
        await asyncio.sleep(10)
        assert writer.in_kernel() == writer.wanted_of_ours()
        assert bool(writer.in_kernel()) is kept  # the last act of a neighbour may have been a flush
        for _ in range(2):
            passes = writer.caches.passes
            passes.complete(passes.begin(), writer.clock())
        await asyncio.sleep(10)
        assert writer.in_kernel() == {}
        assert sets.kernel[HUB] == {address("93.9.9.9"): "by hand"}
