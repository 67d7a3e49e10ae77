"""A program that ages a state until it is killed, or checks one.

Each batch has a checksum of what was in memory, so a reader can tell whether the file holds exactly that.
"""

import random
import sys
import zlib
from pathlib import Path

from dnsproxy.cache.aliases import Aliases
from dnsproxy.cache.caches import Caches
from dnsproxy.cache.gc import Collector
from dnsproxy.state import journal
from dnsproxy.state.packing import pack_early
from dnsproxy.state.store import Store
from dnsproxy.wire.names import from_text

KEY, STORAGE = "default/ci", from_text("storage.test")
HOUR, WEEK = 3600.0, 7 * 24

caches = Caches(
    minimum_ttl=3600, addresses_per_name=200, names_per_endpoint=1000, zombies_per_endpoint=1000, renew=True
)
cache, aliases = caches.of(KEY), Aliases()


def checksum():
    leases = [(n, a, cache.lookup(n, a)) for n in cache.walk() for a in cache.addresses(n)]
    zombies = [(each.address, [*each.names], each.alive_at, each.pending_at) for each in caches.zombies[KEY]]
    return b"%d" % zlib.crc32(repr([sorted(leases), sorted(zombies), sorted(aliases)]).encode())


def age(store):
    rng, changes, collector = (
        random.Random(1),
        journal.Journal(caches, aliases=lambda: aliases),
        Collector(caches),
    )
    for hour in range(20 * WEEK):
        now = hour * HOUR
        for _ in range(5):
            name = from_text(f"n{rng.randrange(2000)}.test")
            cache.learn(name, (rng.randrange(5000).to_bytes(4),), 0, now)
            aliases.extend(KEY, b"\3cdn" + name, name, now + HOUR)
        cache.learn(STORAGE, tuple(each.to_bytes(4) for each in rng.sample(range(600), 8)), 200_000, now)
        caches.passes.complete(caches.passes.begin(), now)
        while not collector.step(now).done:
            pass
        batch = journal.Batch(whole=store.whole_due, started=now)
        for _ in changes.take(batch, 0.0):
            if batch.whole:
                pack_early(batch)
        if hour >= WEEK:
            batch.memo["checksum"] = checksum()
        if hour == WEEK + 1:
            print(journal.__file__, flush=True)
        store.write(batch)


def check(store):
    stored = store.load()
    list(journal.restore(stored, caches, 0.0, 1e9))
    aliases.restore(journal.aliases(stored, 0.0, 1e9))
    assert stored.notes == []
    assert len(caches.zombies[KEY]) > 500
    assert checksum() == stored.memo["checksum"]


if __name__ == "__main__":
    {"age": age, "check": check}[sys.argv[1]](Store(Path(sys.argv[2])))
