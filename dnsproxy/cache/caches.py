"""All caches of the proxy: for each endpoint its lookups and its zombies, and the global cache.

The global cache has the names of all endpoints together. It is a view of their caches, so it never differs
from them and needs no collection of its own.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Final

from dnsproxy.cache.leases import Lookup, records
from dnsproxy.cache.lookups import LookupCache
from dnsproxy.cache.name_servers import NameServers
from dnsproxy.cache.zombies import CHUNK, Passes, Zombies

ADDRESSES: Final = 42_000  # of one endpoint, zombies included; a set has room for 8,000 that are leaving
COUNT_RATE: Final = 5_000  # pairs a second, on average, that counting the global cache may look at

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from dnsproxy.cache.leases import Record


class Caches:
    """The caches by `Endpoint.key`. The operator decides how many endpoints there are, so they need no bound.

    `grace` and `unobserved` are seconds, see `Zombies`. With `zombies_per_endpoint` 0 a pair goes with its
    lease. `chunk` is the number of names that a step handles before it may pause. With `renew`, idle
    zombies stay while their names have them.
    """

    def __init__(
        self,
        *,
        minimum_ttl: int,
        addresses_per_name: int,
        names_per_endpoint: int,
        zombies_per_endpoint: int = 0,
        grace: float = 0.0,
        unobserved: float = 3600.0,  # as long as the shortest lease
        chunk: int = CHUNK,
        addresses_per_endpoint: int = ADDRESSES,
        renew: bool = False,
    ) -> None:
        self._renew = renew
        self.endpoints: dict[str, LookupCache] = {}
        self.zombies: dict[str, Zombies] = {}
        self.servers: dict[str, NameServers] = {}
        self.passes = Passes()
        self.dropped: deque[tuple[str, LookupCache, Zombies]] = deque()  # the next round empties them
        self.chunk = chunk
        self.global_names = self.global_pairs = 0  # as of the last `count_global`
        self._count_at = -inf
        self._evicted = self._evicted_live = 0  # by endpoints that were dropped
        self._addresses = addresses_per_endpoint
        self._bounds = (minimum_ttl, addresses_per_name, names_per_endpoint)
        self._lives = (zombies_per_endpoint, addresses_per_name, grace, unobserved, self.passes, chunk)

    def of(self, key: str) -> LookupCache:
        """Return the cache of an endpoint. The first call makes it, together with its zombies."""
        cache = self.endpoints.get(key)
        if cache is None:
            cache = self.endpoints[key] = LookupCache(*self._bounds, max_addresses=self._addresses)
            self.zombies[key] = Zombies(*self._lives)
            self.servers[key] = NameServers(cache, self.zombies[key])
            if self._renew:
                self.zombies[key].enable_renewals()
        return cache

    def has(self, key: str, name: bytes, address: bytes) -> bool:
        """Tell whether an endpoint has a pair: in its cache, as a zombie, or on the way between them."""
        cache = self.endpoints.get(key)
        return cache is not None and (
            cache.holds(name, address)
            or self.zombies[key].holds(name, address)
            or (name, address) in cache.departures
        )

    def everywhere(self, matches: Callable[[bytes], bool]) -> Iterator[list[Record]]:
        """Walk over the global cache: the lookups of each matching name, nothing for each other one.

        Each address has its longest lease; one that only connections keep has a TTL of 0.
        """
        owners = [(cache, self.zombies[key]) for key, cache in self.endpoints.items()]
        listed: set[bytes] = set()
        for name, _ in self._walk():
            longest: dict[bytes, Lookup] = {}
            kept: dict[bytes, Lookup] = {}
            if name not in listed and matches(name):
                listed.add(name)
                for cache, zombies in owners:
                    for record in cache.records_of(name):
                        for address in record.addresses:
                            longest[address] = max(record.lookup, longest.get(address, record.lookup))
                    for zombie in filter(None, map(zombies.of, zombies.addresses(name))):
                        until = zombies.until(zombie) or zombie.pending_at
                        kept[zombie.address] = Lookup(until, zombie.alive_at, 0)
            yield records(name, (kept | longest).items())

    def count_global(self, now: float) -> Iterator[None]:
        """Update `global_names` and `global_pairs`, in steps. The larger the caches, the less often."""
        if now < self._count_at:
            return
        self._count_at = now + sum(cache.pairs for cache in self.endpoints.values()) // COUNT_RATE
        merged: dict[bytes, Collection[bytes]] = {}
        pairs = 0
        for number, (name, addresses) in enumerate(self._walk(), 1):
            known = merged.get(name, ())
            pairs -= len(known)
            if isinstance(known, set):
                known.update(addresses)
            elif known and known != addresses:
                merged[name] = {*known, *addresses}
            else:
                merged[name] = addresses
            pairs += len(merged[name])
            if number % self.chunk == 0:
                yield
        self.global_names, self.global_pairs = len(merged), pairs

    def _walk(self) -> Iterator[tuple[bytes, tuple[bytes, ...]]]:
        """Walk over the names of all caches and zombies, with addresses. A name may come several times."""
        for cache in list(self.endpoints.values()):
            yield from ((name, cache.addresses(name)) for name in cache.walk())
        for zombies in list(self.zombies.values()):
            for name in zombies.names():
                yield name, tuple(zombies.addresses(name))

    def drop(self, key: str) -> None:
        """Drop an endpoint. The next round reports all its pairs."""
        cache = self.endpoints.pop(key, None)
        if cache is not None:
            zombies = self.zombies.pop(key)
            del self.servers[key]
            zombies.spells_out = None  # It would keep the endpoint and its policy in memory.
            self.dropped.append((key, cache, zombies))
            self._evicted += zombies.evicted
            self._evicted_live += zombies.evicted_live

    def keep_departures(self, now: float) -> None:
        """Make zombies of the pairs that wait for a collection, so that a stop stores them too."""
        for key, cache in self.endpoints.items():
            for name, address in cache.departures:
                if not cache.holds(name, address):
                    self.zombies[key].add(name, address, now, forced=(name, address) in cache.forced)

    def evicted(self) -> tuple[int, int]:
        """Return how many zombies were evicted by limits: those without a connection, those with one."""
        every = self._evicted + sum(each.evicted for each in self.zombies.values())
        live = self._evicted_live + sum(each.evicted_live for each in self.zombies.values())
        return every - live, live

    @property
    def pressing(self) -> bool:
        """Whether a cache has so much to report that a collection should come early."""
        return any(cache.pressing for cache in self.endpoints.values())

    def expire(
        self,
        matches: Callable[[bytes], bool],
        now: float,
        keys: Iterable[str] | None = None,
        *,
        connections: bool = False,
    ) -> Iterator[int]:
        """Force out the matching names of some endpoints or of all, in steps. Yield the pairs of each step.

        Only lookups and zombies from before `now` are forced out. Lookups become zombies, which stay while a
        connection lives. Zombies go unless a connection may use them; `connections` removes these as well.
        The next collection reports the pairs, so it should begin at once.
        """
        for key in list(self.endpoints if keys is None else keys):
            cache = self.endpoints.get(key)
            if cache is not None:
                yield from self.zombies[key].expire(matches, now, connections=connections)
                walk = cache.walk()
                while names := list(islice(walk, self.chunk)):
                    for name in filter(matches, names):
                        yield cache.force(name, now)
                    yield 0
