"""The zombies of one endpoint by themselves, with whole passes and rounds as single calls."""

from __future__ import annotations

from dnsproxy.cache.lookups import LookupCache
from dnsproxy.cache.passes import Passes
from dnsproxy.cache.zombies import CHUNK, Gone, Zombies
from dnsproxy.wire.names import from_text

A, B, C = map(from_text, ("a.example", "b.example", "c.example"))
ONE, TWO, THREE, SIX = b"\xc0\x00\x02\x01", b"\xc0\x00\x02\x02", b"\xc0\x00\x02\x03", bytes(15) + b"\x06"


def zombies(maximum=1000, per_name=1000, grace=0.0, unobserved=3600.0, chunk=CHUNK):
    return Zombies(maximum, per_name, grace, unobserved, Passes(), chunk)


def scan(these, at, *alive):
    """Do one whole pass."""
    serial = these.passes.begin()
    mark(these, serial, at, *alive)
    these.passes.complete(serial, at)


def mark(these, serial, at, *alive):
    for _ in these.mark(serial, at, set(alive)):
        pass


def collect(these, now, cache=None):
    """Do one round; return what is gone."""
    cache = LookupCache(0, 0, 1000) if cache is None else cache
    gone = [pair for piece, _ in these.collect(now, cache) for pair in piece]
    assert_consistent(these)
    return set(gone)


def force(these, now, *names):
    return sum(these.expire(names.__contains__, now, connections=True))


def pairs(these):
    return {(name, zombie.address) for zombie in these for name in zombie.names}


def gone(cause, *pairs_):
    return {Gone(name, address, cause) for name, address in pairs_}


def assert_consistent(these):
    found = [(name, zombie.address) for zombie in these for name in zombie.names]
    assert len(found) == these.pairs
    assert {(name, address) for name in these._by_name for address in these.addresses(name)} == set(found)
    assert all(these.of(zombie.address) is zombie and zombie.names for zombie in these)


def numbered(number):
    return b"\x06%06d\x07example\x00" % number
