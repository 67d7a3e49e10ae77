"""Answers, ageing, edits, failed loads and take-overs in any order, also between the steps of a walk.

The sets are compared with a simple computation that knows nothing of the plan. No routine repair runs, since
it would hide what an edit has missed.
"""

import asyncio
import random
from functools import cache
from itertools import product
from math import inf
from typing import NamedTuple

import pytest
from helpers.engine.chains import Router
from helpers.engine.fakes import FakeSets, until
from helpers.engine.folder import Folder
from helpers.engine.keys import key_of
from helpers.router.home import document
from helpers.variants import exhaustive_after

from dnsproxy.errors import FirewallError
from dnsproxy.namemanager import plan, reconciler
from dnsproxy.rules.snapshot import InForce
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual

ENDPOINTS = ("ci", "web", "db")
ZONES = ("a.test", "b.test")
NAMES = [f"n{number}.{zone}" for zone in ZONES for number in range(5)]
NAME_OF = {from_text(name): name for name in NAMES}
ADDRESSES = [bytes([20, 0, 0, number]) for number in range(1, 21)]
PORTS = (80, 443)
SHARED = "shared4"
ROUNDS = 30


class Rules(NamedTuple):
    """The policy of one endpoint."""

    allowed: frozenset = frozenset(product(ZONES, PORTS))
    denied: tuple = ()
    denies_a_network: bool = False  # A change of this together with `allowed` makes the sets unready.
    fills_shared_set: bool = False

    def ports(self, name):
        if name in self.denied:
            return []
        return [port for zone, port in self.allowed if name.endswith(zone)]

    @cache  # noqa: B019 - there are few different rules
    def documents(self, who):
        spec = {"allow": [f"*.{zone}:{port}/TCP" for zone, port in sorted(self.allowed)]}
        if denials := [*self.denied, *["30.0.0.0/24:80/TCP"] * self.denies_a_network]:
            spec["deny"] = denials
        if self.fills_shared_set:
            spec["set"] = "shared"
        endpoint = document("Endpoint", who, addresses=[f"10.0.0.{ENDPOINTS.index(who) + 1}"])
        return endpoint + document(
            "EgressPolicy", who, endpointSelector={"matchLabels": {"app": who}}, **spec
        )


def text_of(rules):
    return "".join(each.documents(who) for who, each in rules.items())


def opened(rules, pairs):
    """Return the (set, key) of all elements that the rules give to some (endpoint, name, address)."""
    elements = set()
    for who, name, address in pairs:
        for port in rules[who].ports(name):
            elements.add((f"ep.default.{who}.port4", key_of(address, 6, port)))
            if rules[who].fills_shared_set:
                elements.add((SHARED, address))
    return elements


class World(Router):
    def __init__(self, seed, *, has_firewall):
        self.random = random.Random(seed)
        self.current = dict.fromkeys(ENDPOINTS, Rules())
        self.versions = [self.current]  # the rules of this round
        self.old_pairs = set()  # learned before this round, and not asked for since
        self.cut = []  # deleted elements that all rules of a round have allowed
        self.due_repairs = 0
        self.has_shared_set = seed % 3 == 0
        self.is_taken_over = False
        sets = FakeSets(trouble=self.note_cuts)
        super().__init__(
            text_of(self.current),
            sets,
            repair_interval=inf,
            collect_interval=inf,
            zombies_per_endpoint=100,
            unobserved=60.0,
        )
        if not has_firewall:
            self.manager.governor.firewall = None
            self.plan.governs = lambda _: False
            self.swap(text_of(self.current))

    def pairs(self):
        places = {who: self.plan.places[f"default/{who}"] for who in ENDPOINTS}
        return {
            (who, NAME_OF[name], address)
            for who, address in product(ENDPOINTS, ADDRESSES)
            for name in places[who].names(address)
        }

    def present(self):
        return {(spec.name, key) for spec, keys in self.sets.kernel.items() for key in keys}

    def note_cuts(self, deletes, adds):
        lost = {(spec.name, key) for spec, key, _ in deletes} - {(spec.name, key) for spec, key, _ in adds}
        if lost:
            pairs = self.old_pairs & self.pairs()
            self.cut += lost.intersection(*(opened(rules, pairs) for rules in self.versions))

    def random_pair(self):
        who, name = self.random.choice(ENDPOINTS), self.random.choice(NAMES)
        # Half of the answers have the first address, which so gets more names than fit into one step.
        return who, name, self.random.choice([ADDRESSES[0], self.random.choice(ADDRESSES)])

    def random_rules(self):
        rules = dict(self.current)
        for who in self.random.sample(ENDPOINTS, self.random.randint(1, 3)):
            choices = {
                "allowed": frozenset(
                    self.random.sample(list(product(ZONES, PORTS)), self.random.randint(1, 4))
                ),
                "denied": tuple(self.random.sample(NAMES, self.random.randint(0, 4))),
                "denies_a_network": self.random.random() < 0.5,
                "fills_shared_set": self.has_shared_set and self.random.random() < 0.5,
            }
            changed = self.random.sample(list(choices), self.random.randint(1, 3))
            rules[who] = rules[who]._replace(**{field: choices[field] for field in changed})
            if self.random.random() < 0.3:  # Wide rules leave much for the next edit to revoke.
                rules[who] = rules[who]._replace(allowed=Rules().allowed, denied=())
        return rules

    async def turns(self, count, rate):
        for _ in range(count):
            who, name, address = self.random_pair()
            if self.random.random() < rate and self.current[who].ports(name):
                self.old_pairs.discard((who, name, address))
                self.ask(name, address, who=who)
            await asyncio.sleep(0)

    # What can happen in a round

    def edit(self, rules=None):
        self.current = rules or self.random_rules()
        self.versions.append(self.current)
        self.swap(text_of(self.current))

    def age(self):
        self.collecting.append(asyncio.ensure_future(self.manager.collect()))

    def fail_loads(self):
        self.chains.error = FirewallError("the kernel refuses")
        self.edit()

    def delay_loads(self):
        """The answers that wait for a pending set then end without their elements."""
        self.chains.may_load.clear()
        rules = self.random_rules()
        for who, each in rules.items():
            rules[who] = each._replace(denies_a_network=not self.current[who].denies_a_network)
        self.edit(rules)

    def close_an_endpoint(self):
        self.chains.refused = {f"default/{self.random.choice(ENDPOINTS)}": "the kernel refuses"}
        self.edit()

    def take_over(self):
        self.is_taken_over = True
        self.manager.sharing.begin()
        who, name, address = self.random_pair()
        for set_name, key in opened(self.current, [(who, name, address)]):
            for spec in self.sets.kernel:
                if spec.name == set_name:  # The other instance writes its answers without an event.
                    self.sets.kernel[spec].setdefault(key, f"{name}.")
        return who, name, address

    def tamper(self):
        """Another program deletes elements and adds one, so that a repair has both kinds of work."""
        for spec, content in self.sets.kernel.items():
            for key in self.random.sample(sorted(content), len(content) // 2):
                del content[key]
            if spec.name.endswith("port4"):
                content[key_of(ADDRESSES[-1], 6, 22)] = "n0.a.test."
        self.manager.foreign_change(firewall=True)
        self.due_repairs = self.manager.repairs + 1

    async def play_round(self):
        self.versions, self.old_pairs, self.collecting = [self.current], self.pairs(), []
        events = [self.edit, self.age, self.tamper, self.take_over]
        events += [self.delay_loads, self.fail_loads, self.close_an_endpoint]
        rate = self.random.choice([0, 0.2, 1])
        chosen = self.random.choices(events, [12, 4, 3, 1, 2, 1, 1], k=self.random.randint(1, 4))
        if self.random.random() < 0.25:  # An edit in the middle of a repair is too rare by chance alone.
            chosen = [self.tamper, self.edit]
        earlier_answers = set(self.answers)
        for event in chosen:
            event()
            await self.turns(self.random.randrange(self.random.choice([10, 60, 150])), rate)
        await self.turns(100, rate)
        await asyncio.sleep(1)
        await self.turns(20, rate=1)  # By now, an edit is done or waits for its load.

        await asyncio.sleep(15)
        self.chains.error = None
        self.chains.may_load.set()
        if self.chains.refused:
            self.chains.refused = {}
            self.edit()
        if self.is_taken_over:
            self.is_taken_over = False
            self.manager.end_sharing()
        await asyncio.sleep(15)
        await until(lambda: self.manager.problem is None and self.manager.repairs >= self.due_repairs, 1)
        for collection in self.collecting:
            collection.cancel()
        if self.tamper not in chosen:  # No answer may leave before its elements are in the kernel.
            assert earlier_answers.issuperset(self.unapplied())

    async def edit_full_sets(self):
        """Edit while each set has room for its old elements or for its new ones, but not for both."""
        rules = self.random_rules()
        wanted = [set_name for set_name, _ in opened(rules, self.pairs())]
        kernel = self.sets.kernel
        self.sets.sizes = {spec: max(len(kernel[spec]), wanted.count(spec.name)) for spec in kernel}
        self.edit(rules)
        await self.manager.in_force()
        self.sets.sizes = {}

    async def edit_during_take_over(self):
        """Return the revoked elements that stay, apart from the shared set, which loses nothing meanwhile."""
        pairs_of_other = {self.take_over() for _ in range(30)}
        self.edit()
        await self.manager.in_force()
        revoked = self.present() - opened(self.current, self.pairs() | pairs_of_other)
        return [(set_name, key) for set_name, key in revoked if set_name != SHARED]


@pytest.mark.parametrize("has_firewall", [True, False], ids=["our firewall", "the user's rules"])
@pytest.mark.parametrize("seed", exhaustive_after(2, range(10)))
async def test_the_sets_end_as_a_full_computation_says(seed, has_firewall, monkeypatch):
    monkeypatch.setattr(plan, "STEP", 4)
    monkeypatch.setattr(reconciler, "_ENDPOINTS", 2)
    async with World(seed, has_firewall=has_firewall).running() as world:
        for _ in range(ROUNDS):
            await world.play_round()
            assert world.present() == opened(world.current, world.pairs())
            if world.random.random() < 0.2:
                await world.edit_full_sets()
                assert world.present() == opened(world.current, world.pairs())
            if world.random.random() < 0.1:
                assert await world.edit_during_take_over() == []
            assert world.cut == []
        assert len(world.answers) == world.asked


class SharingWorld(World):
    """Endpoints share a set, and an edit leaves those alone whose files are the same."""

    def __init__(self, seed, *, has_firewall):
        self.folder = Folder()
        super().__init__(seed, has_firewall=has_firewall)
        self.has_shared_set = True

    def rules(self, documents):
        endpoints, policy = self.folder.load({who: each.documents(who) for who, each in self.current.items()})
        return InForce(policy, endpoints)


@pytest.mark.parametrize("seed", exhaustive_after(1, range(4)))
async def test_so_does_a_shared_set_when_only_some_endpoints_change(seed, monkeypatch):
    monkeypatch.setattr(plan, "STEP", 4)
    async with SharingWorld(seed, has_firewall=True).running() as world:
        for _ in range(ROUNDS):
            await world.play_round()
            assert world.present() == opened(world.current, world.pairs())
            assert world.cut == []
