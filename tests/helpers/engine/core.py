"""The core as the program puts it together, for tests, with a clock that is set by hand."""

from __future__ import annotations

from dnsproxy.cache.caches import Caches
from dnsproxy.cache.gc import Collector
from dnsproxy.cache.zombies import ZombieRecord
from dnsproxy.namemanager.plan import Plan, _elements
from dnsproxy.proxy.exchange import Exchange
from dnsproxy.proxy.upstream.flights import Flights
from dnsproxy.proxy.upstream.servers import Routes
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.names import from_text

BOUNDS = {
    "minimum_ttl": 3600, "addresses_per_name": 1000, "names_per_endpoint": 100_000,
    "zombies_per_endpoint": 0, "grace": 0.0, "unobserved": 3600.0,
}  # fmt: skip
# The settings of the questions on their way.
FLIGHTS = ("timeout", "attempt", "per_channel", "entropy", "fastest_first")


class Sent(list):
    """A sink that records what it is given, as (wire, peer)."""

    def send(self, wire, peer):
        self.append((wire, peer))


class Held(list):
    """The answers that wait for the kernel, as (wire, hold); nothing releases them but the test."""

    def keep(self, wire, hold):
        self.append((wire, hold))


class Core:
    """Rules from documents, the caches and the plan. `who` is an endpoint's name or key everywhere.

    `private` and `strip` are settings of the rules, all others are bounds of the caches.
    """

    def __init__(self, documents, *, now=1000.0, private=(), strip=False, **bounds):
        self.now = now
        self.caches = Caches(**BOUNDS | bounds)
        self.collector = Collector(self.caches)
        self._settings = {"private": private, "strip": strip}
        self.force = self.rules(documents)
        self.plan = Plan(self.force, caches=self.caches)
        self.following = [self.plan]  # those that take over new rules

    @property
    def endpoints(self):
        return self.force.endpoints

    @property
    def policy(self):
        return self.force.policy

    def clock(self):
        return self.now

    def rules(self, documents):
        endpoints, policy = load([("policies.yaml", documents)])
        return InForce(policy, endpoints, **self._settings)

    def enforce(self, force):
        self.force = force
        for each in self.following:
            each.enforce(force)

    def swap(self, documents):
        """Reload."""
        self.enforce(self.rules(documents))

    def make_exchange(self, servers, holds, kind=Exchange, **settings):
        """Return an exchange that asks these servers, and hands over to `holds` the answers that wait."""
        self.routes = Routes(servers, {})
        flights = {key: settings.pop(key) for key in FLIGHTS if key in settings}
        self.flights = Flights(self.routes, **flights)
        made = kind(force=self.force, flights=self.flights, plan=self.plan, holds=holds, **settings)
        self.following.append(made)
        return made

    def endpoint(self, who="ci"):
        return next(each for each in self.endpoints.endpoints if who in (each.name, each.key))

    def view(self, who="ci"):
        return self.policy.view(self.endpoint(who))

    def observe(self, text, *addresses, who="ci", ttl=0, now=None, cnames=()):
        """Learn an answer, as the exchange does; return the elements that it needs."""
        view, name = self.view(who), from_text(text)
        now = self.clock() if now is None else now
        targets = tuple(map(from_text, cnames))
        return self.plan.observe(view, view.verdict(name).grants, name, addresses, ttl, now, targets)

    def opens(self, text, *addresses, who="ci"):
        """Return all elements that an answer opens, applied or not."""
        name, place = from_text(text), self.plan.places[self.endpoint(who).key]
        grants = self.view(who).grants(name)
        return _elements(name, self.plan._permitted(place, grants, addresses))

    def wanted(self):
        """Return what caches and policy want in each set, without empty sets."""
        found = {}
        for _ in self.plan.wanted(found):
            pass
        return {spec: content for spec, content in found.items() if content}

    def collect(self, now=None):
        """Do a whole round of collection."""
        while not self.collector.step(self.clock() if now is None else now).done:
            pass


def leases(cache):
    """Return everything that a lookup cache holds: the lookup of each (name, address)."""
    records = [record for name in cache.walk() for record in cache.records_of(name)]
    return {(record.name, address): record.lookup for record in records for address in record.addresses}


def as_stored(zombie):
    """Return a zombie as the state on disk has it."""
    return ZombieRecord(zombie.address, tuple(zombie.names), zombie.alive_at, zombie.pending_at)
