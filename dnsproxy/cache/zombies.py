"""Zombies: addresses whose lease is over, kept while a connection may still use them.

Every pair of name and address that leaves an endpoint's cache, for whatever reason, is *put up* here. One
zombie is one address, by all names that it was put up with. It is given up when its connection is over.

*Proof.* Nobody tells us that a connection has ended; there are only passes over the kernel's table of
connections, minutes apart. A pass that began before an address was put up proves nothing: it may have read
the place in question before the connection came, and ended between lease and zombie. One that began later
may have fallen between a closed connection and the next one to the same address. So two completed passes,
both begun after the address was last put up, must lie behind us, and the last one must not have seen it.
All this is decided by serials: a clock cannot tell which of two things was first. An address counts as alive
at the moment when it is put up; `grace` seconds after it was last seen alive or put up it may go, which lets
clients come back.

*Siblings.* A client that keeps one address of a name will open its next connection to another one that the
same answer gave. So a zombie stays while any of its names has a zombie that the last pass saw. That is one
step and no chain: a sibling of a sibling is a stranger.

*Renewal.* With `cache.renew`, an idle zombie keeps the names that still have its address (renewals.py).

*Limits.* One name keeps at most `per_name` zombies, one endpoint at most `maximum`. An address that no whole
pass has looked for may still have a connection. So the limit asks for a pass, and the next round evicts. If
the zombies are `overfull`, nothing waits, because packets can fill this.

If an endpoint has nearly as many addresses as its sets can hold, zombies go after the first pass that has
looked for them in vain, without grace.

Zombies are evicted in this order: idle zombies, which the last pass looked for in vain; new ones, which no
whole pass has looked for; recent ones, which the pass before the last one saw; live ones, which the last or
the running pass saw. Within each kind the longest idle goes first, then the one with fewer names, then the
one put up earlier. The pairs have a limit as well, NAMES for each zombie on average. Without it, an endless
connection to an address that serves ever new names would collect them all. A zombie with more than an equal
share loses its oldest names.

*Rounds.* `collect` is one round, cut into steps. Between two steps passes mark zombies, operators force them
out, and endpoints go. So before a zombie is given up, its own connection is looked at again, and if it has
come alive, it stays. The names of a zombie are given up piece by piece; the rest is a whole zombie between
two pieces. So 160,000 names on one address make no step longer. A pair that is in the cache again leaves
without a report.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import partial
from heapq import heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from dnsproxy.cache.lookups import Journaled, Reverse
from dnsproxy.cache.renewals import LIFE

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Generator, Iterable, Iterator

    from dnsproxy.cache.lookups import LookupCache
    from dnsproxy.cache.renewals import Renewals

CHUNK: Final = 250  # names or addresses that are handled without a pause, in well under a millisecond
NAMES: Final = 16  # pairs kept for each zombie of the maximum, on average
OVERSHOOT: Final = 250  # zombies above twice the maximum that may be here between two rounds
COST: Final = 8  # units of work that one address takes to be given up, besides its names
DEPARTED: Final = 1000  # addresses in `departed`
TOLD: Final = 8  # names of one address in `departed`

# Why a pair is gone: its connection is over; `unobserved` is over, and nobody could look; a limit; a limit
# although the last pass had seen its connection; an order; its endpoint is gone; zombies are switched off.
Reason: TypeAlias = Literal["idle", "unobserved", "limit", "evicted live", "forced", "dropped", "off"]
Seen: TypeAlias = Literal["idle", "new", "recent", "live"]

EVICTION_ORDER: Final[tuple[Seen, ...]] = ("idle", "new", "recent", "live")
NEW: Final = EVICTION_ORDER.index("new")


class Zombie:
    """One address, with the names that it was put up with, the oldest first."""

    __slots__ = ("address", "alive_at", "marked", "names", "pending_at", "since", "turn")

    def __init__(self, address: bytes) -> None:
        self.address = address
        self.names: dict[bytes, None] = {}
        self.alive_at = -inf  # when it was put up last, or when the last pass that saw it began
        self.pending_at = -inf  # when it was put up last
        self.since = 0  # the newest pass at the time when it was put up last
        self.turn = 0  # counts the times at which a zombie was put up, since a round puts up many at once
        self.marked = 0  # the last pass that saw it, 0 none


class ZombieRecord(NamedTuple):
    """A zombie as it is stored. The times are monotonic seconds, the names in their order."""

    address: bytes
    names: tuple[bytes, ...]
    alive_at: float
    pending_at: float


class Gone(NamedTuple):
    """A pair that is gone for good, and why."""

    name: bytes
    address: bytes
    cause: Reason


class Departed(NamedTuple):
    """The last traces of an address that is gone: when it went, some of its names, and why."""

    when: float
    names: tuple[bytes, ...]
    cause: Reason


class Passes:
    """The passes over the kernel's table of connections. All endpoints share this object.

    `begun` is the serial of the newest pass, `completed` that of the last completed one, and `previous` that
    of the completed one before it; 0 is none. A pass that fails has begun and is never completed.
    `started_at` is when the last completed pass started, and `next_at` an estimate for people, both in
    monotonic seconds. `observing` is False if the table cannot be read; zombies then live for a fixed time.

    `prompt` says that a pass is made soon if one is asked for. `wanted` is the serial that a limit waits for.
    `reads_notes` says that a pass also learns of the connections that have ended since the previous one.
    """

    def __init__(self) -> None:
        self.begun = 0
        self.completed = 0
        self.previous = 0
        self.started_at = -inf
        self.next_at: float | None = None
        self.observing = True
        self.prompt = False
        self.wanted = 0
        self.reads_notes = False

    def ask(self) -> bool:
        """Ask for a pass that begins from now on. Tell whether it will be made soon."""
        if self.prompt and self.observing:
            self.wanted = self.begun + 1
            return True
        return False

    def begin(self) -> int:
        """Begin a pass; return its serial."""
        self.begun += 1
        return self.begun

    def complete(self, serial: int, started_at: float, next_at: float | None = None) -> None:
        """Note that a pass has read the whole table, after all connections that it saw have been marked."""
        self.previous, self.completed = self.completed, serial
        self.started_at, self.next_at = started_at, next_at

    def seen(self, zombie: Zombie) -> Seen:
        """Return how recently a pass saw a connection of a zombie. "new": no whole pass has looked yet."""
        if zombie.marked and zombie.marked >= self.completed:
            return "live"
        if zombie.marked and zombie.marked >= self.previous:
            return "recent"
        return "new" if zombie.since >= self.completed else "idle"

    def may_use(self, zombie: Zombie) -> bool:
        """Tell whether a connection may use a zombie. Without observation any zombie may be in use."""
        return not self.observing or self.seen(zombie) != "idle"


Work: TypeAlias = "Iterator[tuple[list[Gone], int]]"  # per step: pairs gone for good, units of work spent
Rank: TypeAlias = tuple[int, float, float, int, int, bytes]  # the lowest goes first; the last is the address


class Zombies(Journaled):
    """One endpoint's zombies. `grace` and `unobserved` are seconds; with `maximum` 0 none stays.

    `pairs` is the number of pairs, and `alive` the number of addresses that a connection could use in the
    last round. `evicted` counts the addresses that a limit has removed, and `evicted_live` those among them
    that had a connection in the last pass. For the journal, `changed` holds addresses.
    """

    def __init__(
        self, maximum: int, per_name: int, grace: float, unobserved: float, passes: Passes, chunk: int = CHUNK
    ) -> None:
        super().__init__(4 * maximum + OVERSHOOT)
        self.passes = passes
        self.renewals: Renewals | None = None  # with `cache.renew`
        self.pairs = 0
        self.alive = 0
        self.turns = 0
        self.evicted = 0
        self.evicted_live = 0
        self.departed: OrderedDict[bytes, Departed] = OrderedDict()
        self._maximum = maximum
        self._per_name = per_name
        self.grace = grace
        self._unobserved = unobserved
        self._chunk = chunk
        self._zombies: dict[bytes, Zombie] = {}
        self._by_name = Reverse()  # name -> addresses
        self._forced: list[Gone] = []  # reported by the next round; no more than there were zombies

    # Putting up

    def add(self, name: bytes, address: bytes, now: float, *, forced: bool = False) -> None:
        """Put a pair up. It is alive as of now, and only passes that begin later can prove otherwise.

        One that was `forced` out of the cache is not renewed.
        """
        self._put_up(address, (name,), now, now)
        if self.renewals is not None:
            self.renewals.forget(name, address)
            if forced:
                self.renewals.end(name, address)

    def load(self, records: Iterable[ZombieRecord]) -> None:
        """Put stored zombies up with their times. Two passes from now on decide about them."""
        for record in records:
            self._put_up(record.address, record.names, record.alive_at, record.pending_at)

    def _put_up(self, address: bytes, names: Collection[bytes], alive_at: float, pending_at: float) -> None:
        if not names:
            return
        zombie = self._zombies.get(address)
        if zombie is None:
            zombie = self._zombies[address] = Zombie(address)
        for name in names:
            if name not in zombie.names:
                zombie.names[name] = None
                self._by_name.link((name,), address)
                self.pairs += 1
        zombie.alive_at = max(zombie.alive_at, alive_at)
        zombie.pending_at = max(zombie.pending_at, pending_at)
        zombie.since = self.passes.begun
        self.turns += 1
        zombie.turn = self.turns
        self._note(address)

    def mark(self, serial: int, at: float, addresses: Container[bytes]) -> Iterator[None]:
        """Mark, in steps, the zombies of which a pass has seen connections. The pass began at `at`."""
        for piece in _cut(self._zombies, self._chunk):
            for address in piece:
                zombie = self._zombies.get(address) if address in addresses else None
                if zombie is not None:
                    zombie.marked = max(zombie.marked, serial)
                    zombie.alive_at = max(zombie.alive_at, at)
                    self._note(address)
            yield

    def note_use(self, address: bytes, at: float) -> None:
        """Let the grace of an address run from the time at which a connection to it was opened."""
        zombie = self._zombies.get(address)
        if zombie is not None and zombie.alive_at < at:
            zombie.alive_at = at
            self._note(address)

    def disregard(self, serial: int) -> None:
        """Let only passes after this one prove that a connection is over."""
        for zombie in self:
            zombie.since = max(zombie.since, serial)

    # Reading

    def __len__(self) -> int:
        return len(self._zombies)

    def __iter__(self) -> Iterator[Zombie]:
        """Walk over all zombies. They may come and go meanwhile."""
        return iter(list(self._zombies.values()))

    def of(self, address: bytes) -> Zombie | None:
        """Return the zombie of an address."""
        return self._zombies.get(address)

    def addresses(self, name: bytes) -> Collection[bytes]:
        """Return the addresses of a name, in no order. The result is not a copy: do not keep it."""
        return self._by_name.of(name)

    def holds(self, name: bytes, address: bytes) -> bool:
        """Tell whether a pair is among the zombies."""
        zombie = self._zombies.get(address)
        return zombie is not None and name in zombie.names

    def record(self, zombie: Zombie) -> ZombieRecord:
        """Return a zombie as it is stored. What was forced out must not be renewed after a restart."""
        ended = () if self.renewals is None else self.renewals.ended(zombie.address)
        names = tuple(zombie.names)
        if len(ended) == len(names):
            # It looks too old for grace and renewal, but a connection still keeps it.
            return ZombieRecord(zombie.address, names, zombie.alive_at - LIFE, zombie.pending_at - LIFE)
        if ended and self.passes.seen(zombie) != "live":
            names = tuple(name for name in names if name not in ended)
        return ZombieRecord(zombie.address, names, zombie.alive_at, zombie.pending_at)

    def until(self, zombie: Zombie) -> float | None:
        """Return when the next pass decides about a zombie, or without observation when it ends."""
        return self.passes.next_at if self.passes.observing else _last_sign(zombie) + self._unobserved

    @property
    def overfull(self) -> bool:
        """Whether twice the limits are reached: a round must come before more is put up."""
        return len(self) > 2 * self._maximum + OVERSHOOT or self.pairs > 2 * NAMES * self._maximum + OVERSHOOT

    # Forcing

    def forget(self, name: bytes, address: bytes, now: float) -> bool:
        """Force one pair out, also with a live connection. Tell whether it was here."""
        zombie = self._zombies.get(address)
        if zombie is None or name not in zombie.names:
            return False
        self._forced += self._give_names_up(zombie, [name], now, "forced")
        return True

    def expire(
        self, matches: Callable[[bytes], bool], now: float, *, connections: bool = False
    ) -> Iterator[int]:
        """Force out, in steps, the matching names put up until `now`. Yield the number of pairs per step.

        An address that a connection may use stays, unless `connections` are to be cut as well.
        """
        for zombie in self:
            if zombie.pending_at <= now and (connections or not self.passes.may_use(zombie)):
                for piece in _cut(zombie.names, self._chunk):
                    yield sum(self.forget(name, zombie.address, now) for name in piece if matches(name))
            elif self.renewals is not None:
                for piece in _cut(zombie.names, self._chunk):
                    for name in filter(matches, piece):
                        self.end_renewal(name, zombie.address)
                    yield 0

    def end_renewal(self, name: bytes, address: bytes) -> None:
        """Let a pair go as soon as no connection uses it, without grace."""
        if self.renewals is not None and self.holds(name, address):
            self.renewals.end(name, address)
            self._note(address)

    # A round

    def collect(self, now: float, cache: LookupCache) -> Work:
        """Do one round. `cache` is the endpoint's: pairs that it has again leave without a report."""
        living: set[bytes] = set()
        crowded: set[bytes] = set()
        waits = not self.overfull
        yield from self._report()
        yield from self._look(now, cache, living, crowded)
        yield from self._bury(now, living)
        for name in sorted(crowded):
            yield from self._shrink(self._by_name.of(name), self._per_name, now, waits=waits)
        yield from self._shrink(self._zombies.keys(), self._maximum, now, waits=waits)
        if cache.nearly_full:
            yield from self._evict_idle(now)
        yield from self._trim(now)
        self.alive = min(self.alive, len(self))  # a limit costs the idle ones first

    def drain(self, now: float) -> Work:
        """Give up all zombies: the endpoint is gone."""
        yield from self._report()
        for zombie in self:
            yield from self._give_up(zombie, "dropped", now, lambda: True)

    def _report(self) -> Work:
        while self._forced:
            piece, self._forced[-self._chunk :] = self._forced[-self._chunk :], []
            yield piece, len(piece)

    def _look(self, now: float, cache: LookupCache, living: set[bytes], crowded: set[bytes]) -> Work:
        """Remove the pairs that the cache has again. Fill two sets with names of several zombies.

        `living` gets the names that have a live connection, `crowded` those that have too many zombies.
        """
        by_name, alive, spent = self._by_name, 0, 0
        for zombie in self:
            live = self._verdict(zombie, now) is None
            alive += live
            for piece in _cut(zombie.names, self._chunk):
                learned = cache.holders(zombie.address)
                for name in [name for name in piece if name in learned and name in zombie.names]:
                    self._take(zombie, name)
                shared = [name for name in piece if by_name.is_shared(name)]
                # A new zombie only may have a connection. A name that rotates always has a new one.
                if live and self.passes.seen(zombie) == "live":
                    living.update(shared)
                if self._per_name:
                    crowded.update(name for name in shared if len(by_name.of(name)) > self._per_name)
                spent += 1 + len(piece)
                if spent >= self._chunk:
                    yield [], spent
                    spent = 0
        self.alive = alive

    def _bury(self, now: float, living: set[bytes]) -> Work:
        """Give up the zombies without a connection, unless one of their names is among the living."""
        for at, zombie in enumerate(self, 1):
            if cause := self._verdict(zombie, now):
                for piece in _cut(zombie.names, self._chunk):
                    if not living.isdisjoint(piece):
                        break
                    yield [], len(piece)
                else:
                    if self.renewals is None or cause == "off":
                        yield from self._give_up(zombie, cause, now, partial(self._verdict, zombie, now))
                    else:
                        yield from self._bury_unrenewed(zombie, cause, self.renewals, now)
            if self.renewals is not None and self.renewals.ended(zombie.address):
                yield from self._bury_ended(zombie, self.renewals, now)
            if at % self._chunk == 0:
                yield [], self._chunk

    def _bury_unrenewed(self, zombie: Zombie, cause: Reason, renewals: Renewals, now: float) -> Work:
        """Give up the names of an idle zombie that are not renewed."""
        for piece in _cut(zombie.names, self._chunk):
            if self._verdict(zombie, now) is None:  # it has come alive since the last step
                return
            address, last_sign = zombie.address, _last_sign(zombie)
            idle_at = self.passes.started_at if self.passes.observing else now
            lost = [name for name in piece if not renewals.keeps(name, address, last_sign, idle_at, now)]
            yield self._give_names_up(zombie, lost, now, cause) if lost else [], len(piece)

    def _bury_ended(self, zombie: Zombie, renewals: Renewals, now: float) -> Work:
        """Give up the names that were forced out, unless a connection may use their address."""
        for piece in _cut(renewals.ended(zombie.address), self._chunk):
            if self._verdict(zombie, now, with_grace=False) is None:
                if self.passes.seen(zombie) != "live":  # With a long grace, passes are minutes apart.
                    self.passes.ask()
                return
            yield self._give_names_up(zombie, piece, now, "forced"), len(piece)

    def _verdict(self, zombie: Zombie, now: float, *, with_grace: bool = True) -> Reason | None:
        """Return why a connection counts as over, or None while it may live."""
        passes = self.passes
        idle = now - _last_sign(zombie)
        if self._maximum == 0:
            return "off"
        if not passes.observing:
            return "unobserved" if idle >= self._unobserved else None
        if passes.reads_notes:  # only the next pass can tell of a use since the last one
            idle = passes.started_at - _last_sign(zombie)
        proven = passes.previous > zombie.since and zombie.marked < passes.completed
        return "idle" if proven and (idle >= self.grace or not with_grace) else None

    # Limits

    def _shrink(self, pool: Collection[bytes], bound: int, now: float, *, waits: bool) -> Work:
        """Evict zombies from a pool of addresses by rank, until no more than `bound` are left.

        With `waits`, those that no pass has looked for stay until the next round, if a pass comes before it.
        """
        while len(pool) > bound:
            if (yield from self._evict_first(pool, len(pool) - bound, now, waits=waits)):
                return

    def _evict_first(
        self, pool: Collection[bytes], surplus: int, now: float, *, waits: bool
    ) -> Generator[tuple[list[Gone], int], None, bool]:
        """Rank the addresses, and evict the first ones. Stop if a pass ends, since it changes the ranks.

        Return whether the others have to wait for a pass that has been asked for.
        """
        serial = self.passes.completed
        heap: list[Rank] = []
        for piece in _cut(pool, self._chunk):
            for address in piece:
                if address in pool:
                    heappush(heap, _rank(self.passes, self._zombies[address]))
            yield [], len(piece)
        while surplus > 0 and heap and serial == self.passes.completed:
            rank = heappop(heap)
            if rank[-1] not in pool:
                surplus -= 1
                continue
            zombie = self._zombies[rank[-1]]
            if (current := _rank(self.passes, zombie)) != rank:  # it was marked since, for example
                heappush(heap, current)
                yield [], 1
                continue
            if waits and rank[0] == NEW and self.passes.ask():
                return True
            surplus -= 1
            yield from self._evict(zombie, now)
        return False

    def _evict(self, zombie: Zombie, now: float) -> Work:
        since, seen = zombie.since, self.passes.seen(zombie)
        self.evicted += 1
        self.evicted_live += seen == "live"
        yield from self._give_up(
            zombie,
            "evicted live" if seen == "live" else "limit",
            now,
            lambda: zombie.since == since and self.passes.seen(zombie) == seen,
        )

    def _evict_idle(self, now: float) -> Work:
        """Evict the zombies that the last pass has looked for in vain, and ask for a pass for the others."""
        for at, zombie in enumerate(self, 1):
            if self.passes.seen(zombie) == "idle":
                yield from self._evict(zombie, now)
            if at % self._chunk == 0:
                yield [], self._chunk
        if self._zombies:
            self.passes.ask()

    def _trim(self, now: float) -> Work:
        """While there are too many pairs, remove the oldest names of zombies above an equal share."""
        bound = NAMES * self._maximum
        share = bound // max(1, len(self))
        for at, zombie in enumerate(self if self.pairs > bound else (), 1):
            surplus = min(len(zombie.names) - share, self.pairs - bound)
            for piece in _cut(list(zombie.names)[: max(0, surplus)], self._chunk):
                yield self._give_names_up(zombie, piece, now, "limit"), len(piece)
            if at % self._chunk == 0:
                yield [], self._chunk

    # Giving up

    def _give_up(self, zombie: Zombie, cause: Reason, now: float, holds: Callable[[], object]) -> Work:
        """Give a zombie up, a piece of its names at a time, as long as the reason holds."""
        while zombie.names and holds():
            piece = [name for name, _ in zip(reversed(zombie.names), range(self._chunk), strict=False)]
            yield self._give_names_up(zombie, piece, now, cause), COST + len(piece)

    def _give_names_up(self, zombie: Zombie, names: Iterable[bytes], now: float, cause: Reason) -> list[Gone]:
        """Remove names of a zombie, and remember some of them for the question why an address is gone."""
        gone = [name for name in names if name in zombie.names]
        for name in gone:
            self._take(zombie, name)
        before = self.departed.pop(zombie.address, None)
        known = dict.fromkeys([*gone, *(before.names if before else ())])
        self.departed[zombie.address] = Departed(now, tuple(known)[:TOLD], cause)
        if len(self.departed) > DEPARTED:
            self.departed.popitem(last=False)
        return [Gone(name, zombie.address, cause) for name in gone]

    def _take(self, zombie: Zombie, name: bytes) -> None:
        """Remove one pair, and a zombie that has no names left."""
        del zombie.names[name]
        self._by_name.unlink(name, zombie.address)
        self.pairs -= 1
        if self.renewals is not None:
            self.renewals.forget(name, zombie.address)
        if not zombie.names:
            del self._zombies[zombie.address]
        self._note(zombie.address)


def _last_sign(zombie: Zombie) -> float:
    return max(zombie.alive_at, zombie.pending_at)


def _rank(passes: Passes, zombie: Zombie) -> Rank:
    seen = EVICTION_ORDER.index(passes.seen(zombie))
    return seen, zombie.alive_at, zombie.pending_at, len(zombie.names), zombie.turn, zombie.address


def _cut(items: Iterable[bytes], size: int) -> list[list[bytes]]:
    """Copy names or addresses, and cut the copy into pieces for one step each."""
    copy = list(items)
    return [copy[at : at + size] for at in range(0, len(copy), size)]
