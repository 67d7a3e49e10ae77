"""Names, their addresses and their leases: the cache of one endpoint.

For each pair of name and address there is exactly one `Lookup`, the one that lasts longest. Lookups have a
total order (expiry, then time of the lookup, then TTL), and of two lookups the greater one counts. Taking
the greater one is commutative and associative, so answers in any order give the same cache. If a name may
have only so many addresses, those with the greatest lookups stay, which keeps that property.

Time alone changes nothing. A read returns the stored pairs, expired ones as well. Only `collect` ends
leases; it works in steps of bounded size and reports the pairs that left.

*Schedule.* `schedule.py` says when a name is looked at again. A lease that is made longer does not change the
schedule. So the common case, an answer that is already known, costs a few dict operations. When its second
comes, the name loses its expired addresses and is scheduled again by its earliest remaining lease. A lease
ends with the second that its expiry falls in.

*Bounds.* Packets fill this cache, so everything has a bound. A name with more than `addresses_per_name`
addresses is marked, and the next collection removes those with the earliest leases; with more than twice as
many they are removed at once. When the cache has `max_names` names, or PAIRS_PER_NAME times as many pairs, or
`max_addresses` different addresses, a new name evicts the one that is due first, which was asked for longest
ago. The zombies of the endpoint count against `max_addresses`, because they are in the same sets. Pairs that
were evicted or forced out wait for the next `collect`, which reports them with the others. This queue is
bounded too: `pressing` says that a collection should come early. A full queue drops its oldest pairs and
counts them as `unreported`; a mirror of the cache must then be built again.

*Walks.* Some tasks have to see all names, but must not hold up answers. `walk` may be interrupted at any
point. The names are also in a list; when a name leaves, the last one takes its place. The walk goes from the
end to the beginning, so a name that moves was either seen already or will still be seen.
"""

from __future__ import annotations

from collections import OrderedDict
from math import floor, inf
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.cache.leases import FEW, Entry, Lookup
from dnsproxy.cache.schedule import Schedule, second_after

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from dnsproxy.cache.leases import Record

UNLIMITED: Final = 4096  # addresses kept of one name if no limit is set: as many as one answer can hold
PAIRS_PER_NAME: Final = 8  # pairs that a full cache holds for each of its names, on average
STALE: Final = 8  # names with an outdated schedule that one eviction corrects before it takes the next name

Pair: TypeAlias = tuple[bytes, bytes]  # name, address


class Collected(NamedTuple):
    """The result of one bounded step.

    `removed` are the pairs that left since the last report; a pair that left before this step may be in the
    cache again. `spent` counts the pairs that were looked at. `more` says that work is left. `unreported`
    counts the pairs that left without a report.
    """

    removed: list[Pair]
    spent: int
    more: bool
    unreported: int


class Reverse(dict[bytes, "bytes | tuple[bytes, ...] | set[bytes]"]):
    """A map from a key to one or several values. A few values, the common case, are stored without a set.

    Removing one of 160,000 names of an address costs one set operation.
    """

    __slots__ = ()

    def of(self, key: bytes) -> Collection[bytes]:
        """Return the values of a key, in no order. The result is not a copy: do not keep it."""
        values = self.get(key, ())
        return (values,) if isinstance(values, bytes) else values

    def is_shared(self, key: bytes) -> bool:
        """Tell whether a key has more than one value."""
        return not isinstance(self.get(key, b""), bytes)

    def link(self, keys: Iterable[bytes], value: bytes) -> None:
        """Add a value to each of some keys, which may have it already."""
        for key in keys:
            values = self.setdefault(key, value)
            if values is value:  # nearly always the first
                continue
            if isinstance(values, set):
                values.add(value)
            elif isinstance(values, bytes):
                if values != value:
                    self[key] = (values, value)
            elif value not in values:
                self[key] = (*values, value) if len(values) < FEW else {*values, value}

    def unlink(self, key: bytes, value: bytes) -> None:
        """Remove a value from a key that has it."""
        values = self[key]
        if isinstance(values, bytes):
            del self[key]
            return
        if isinstance(values, set):
            values.discard(value)
        else:
            values = self[key] = tuple(each for each in values if each != value)
        if len(values) == 1:
            (self[key],) = values


class Journaled:
    """Keeps the keys that have changed, for the journal, which empties `changed`.

    `changed` is None until there is a journal. If more than `bound` keys have changed, they are forgotten and
    `overrun` is set: the journal must then read everything.
    """

    def __init__(self, bound: int) -> None:
        self.changed: set[bytes] | None = None
        self.overrun = False
        self._bound = bound

    def _note(self, key: bytes) -> None:
        if self.changed is None:
            return
        if len(self.changed) > self._bound:
            self.changed.clear()
            self.overrun = True
        self.changed.add(key)


class Departures(OrderedDict[Pair, None]):
    """The pairs that left a cache and are not reported yet, the oldest first."""

    def __init__(self) -> None:
        super().__init__()
        self.names = Reverse()  # by address
        self._lost = 0

    def add(self, pairs: Collection[Pair], bound: int | None = None) -> None:
        """Add pairs. Above a bound, each of them drops the oldest pair, which counts as lost."""
        self.update(dict.fromkeys(pairs))
        for name, address in pairs:
            self.names.link((address,), name)
        if bound is not None:
            for _ in range(min(len(pairs), len(self) - bound)):
                self._pop_oldest()
                self._lost += 1

    def take(self, budget: int) -> tuple[list[Pair], int]:
        """Take out up to `budget` pairs. Return them, and the number of pairs lost since the last time."""
        lost, self._lost = self._lost, 0
        return [self._pop_oldest() for _ in range(min(budget, len(self)))], lost

    def _pop_oldest(self) -> Pair:
        (name, address), _ = self.popitem(last=False)
        self.names.unlink(address, name)
        return name, address


_new_tuple = tuple.__new__


class LookupCache(Journaled):
    """The lookups of one endpoint.

    `minimum_ttl` is in seconds. `addresses_per_name` 0 means UNLIMITED. `max_addresses` limits the different
    addresses of all names, together with the `zombies`, of which the collector notes the number. For the
    journal, `changed` holds the names with new or removed pairs, and `extended` the names of which only the
    leases became longer.
    """

    def __init__(
        self,
        minimum_ttl: int,
        addresses_per_name: int,
        max_names: int,
        *,
        max_addresses: float = inf,
    ) -> None:
        super().__init__(4 * max_names)
        self.minimum_ttl = minimum_ttl
        self.max_names = max_names
        self.max_addresses = max_addresses
        self.pairs = 0
        self.zombies = 0
        self.departures = Departures()
        self.forced: set[Pair] = set()  # those departures that `force` has caused; the collector empties it
        self.extended: set[bytes] = set()
        self.gained: set[bytes] = set()  # addresses that got a name since the zombies last emptied this
        self._last = Lookup(0.0, 0.0, 0)
        self._limit = addresses_per_name or UNLIMITED
        self._marks = addresses_per_name > 0
        self._entries: dict[bytes, Entry] = {}
        self._list: list[Entry] = []  # the values of _entries, in no order
        self._names = Reverse()  # address -> names
        self._schedule = Schedule()
        self._above: dict[bytes, None] = {}  # names seen above the limit since the last collection

    # Learning

    def learn(self, name: bytes, addresses: Sequence[bytes], ttl: int, now: float) -> tuple[bytes, ...]:
        """Learn an answer. Return the addresses that are new for the name."""
        if ttl < self.minimum_ttl:
            ttl = self.minimum_ttl
        lookup = self._last  # answers of one moment and TTL share one object
        if lookup.looked_up != now or lookup.ttl != ttl:
            lookup = self._last = _new_tuple(Lookup, (now + ttl, now, ttl))  # half the time of Lookup(...)
        entry = self._entries.get(name)
        if entry is None:
            return self._learn(name, addresses, lookup)
        if entry.addresses == addresses:  # nearly always; a dict never equals a tuple
            if entry.lookup < lookup:
                entry.lookup = lookup
        elif not entry.renew(addresses, lookup):
            return self._learn(name, addresses, lookup)
        if self.changed is not None:
            self.extended.add(entry.name)
        return ()

    def load(self, records: Iterable[Record]) -> None:
        """Learn stored records. Their lookups stay as they are; the minimum TTL is not applied again."""
        for record in records:
            self._learn(record.name, record.addresses, record.lookup)

    def _learn(self, name: bytes, addresses: Sequence[bytes], lookup: Lookup) -> tuple[bytes, ...]:
        """Learn an answer that has a new name or a new address, or may have."""
        if not addresses:
            return ()
        expiry, now, _ = lookup
        self._make_room(name, len(addresses), now)
        entry = self._entries.get(name)
        if entry is None:
            bucket = self._schedule.add(name, expiry, now)
            entry = self._entries[name] = Entry(name, bucket, len(self._list), addresses, lookup)
            self._list.append(entry)
            new = tuple(entry.addresses)
        else:
            if second_after(expiry, now) < entry.bucket.due:
                del entry.bucket[entry.name]
                entry.bucket = self._schedule.add(entry.name, expiry, now)
            new = entry.add(addresses, lookup)
        self._names.link(new, entry.name)
        self.gained.update(new)
        self.pairs += len(new)
        self._note(name)
        if len(entry.addresses) > self._limit:
            if len(entry.addresses) > 2 * self._limit:
                self.departures.add(self._trim(entry), self.max_names)
            elif self._marks:
                self._above[entry.name] = None
        return new

    # Reading: the stored pairs, expired or not

    def __len__(self) -> int:
        return len(self._entries)

    def addresses(self, name: bytes) -> tuple[bytes, ...]:
        """Return the addresses of a name, in no order."""
        entry = self._entries.get(name)
        return () if entry is None else tuple(entry.addresses)

    def lookup(self, name: bytes, address: bytes) -> Lookup | None:
        """Return the lookup of a pair."""
        entry = self._entries.get(name)
        return None if entry is None else entry.get(address)

    def holds(self, name: bytes, address: bytes) -> bool:
        """Tell whether a pair is in the cache."""
        entry = self._entries.get(name)
        return entry is not None and address in entry.addresses

    def holders(self, address: bytes) -> Collection[bytes]:
        """Return the names of an address, in no order. The result is not a copy: do not keep it."""
        return self._names.of(address)

    def walk(self) -> Iterator[bytes]:
        """Walk over the names while names come and go. A name that stays comes at least once."""
        at = len(self._list)
        while (at := min(at, len(self._list)) - 1) >= 0:
            yield self._list[at].name

    def records_of(self, name: bytes) -> list[Record]:
        """Return the lookups of a name, each with its addresses."""
        entry = self._entries.get(name)
        return [] if entry is None else entry.records()

    @property
    def pressing(self) -> bool:
        """Whether so many pairs wait to be reported that a collection should come early.

        Until then their addresses are in the sets, which have little room beyond `max_addresses`.
        """
        return len(self.departures) > min(self.max_names / 2, self.max_addresses / 40)

    @property
    def nearly_full(self) -> bool:
        """Whether the addresses, zombies included, take nearly all the room that they have."""
        return self.occupied > 0.9 * self.max_addresses

    @property
    def occupied(self) -> int:
        """The number of addresses that count against `max_addresses`."""
        return len(self._names) + self.zombies

    # Removing

    def collect(self, now: float, budget: int) -> Collected:
        """Report the pairs that left, end leases, then trim the names that have too many addresses.

        The step ends with the name that exhausts the budget.
        """
        removed, unreported = self.departures.take(budget)
        spent = len(removed)
        second = floor(now)
        while spent < budget and self._schedule.first() <= second:
            entry = self._entries[self._schedule.pop()]
            spent += 1 + len(entry.addresses)
            removed += self._end_leases(entry, second)
        while spent < budget and self._above:
            entry = self._entries[self._above.popitem()[0]]
            spent += len(entry.addresses)
            removed += self._trim(entry)
        more = bool(self.departures or self._above) or self._schedule.first() <= second
        return Collected(removed, spent, more, unreported)

    def drain(self, budget: int) -> Collected:
        """Report the pairs that left, and remove all others: the endpoint is gone."""
        removed, unreported = self.departures.take(budget)
        spent = len(removed)
        while spent < budget and self._entries:
            entry = self._entries[self._schedule.pop()]
            spent += 1 + len(entry.addresses)
            removed += self._evict(entry)
        return Collected(removed, spent, bool(self.departures or self._entries), unreported)

    def age(self, seconds: float, now: float) -> None:
        """Let all leases end earlier. Not in steps: a new lookup must not lose against an old one."""
        self._schedule = Schedule()
        for entry in self._list:
            entry.age(seconds)
            entry.bucket = self._schedule.add(entry.name, entry.earliest, now)

    def force(self, name: bytes, before: float) -> int:
        """Remove the addresses that were looked up before a time. Return their number."""
        entry = self._entries.get(name)
        if entry is None:
            return 0
        old = [address for address, lookup in entry.items() if lookup.looked_up < before]
        self.departures.add(self._remove(entry, old))  # without a bound: packets cannot cause this
        self.forced.update((name, address) for address in old)
        if not entry.addresses:
            del entry.bucket[entry.name]
            self._discard(entry)
        return len(old)

    def release(self, name: bytes, address: bytes) -> bool:
        """Remove a pair without a report, for the caller to make a zombie of it. Tell whether it was here."""
        if not self.holds(name, address):
            return False
        entry = self._entries[name]
        self._remove(entry, [address])
        if not entry.addresses:
            del entry.bucket[entry.name]
            self._discard(entry)
        return True

    def _end_leases(self, entry: Entry, second: int) -> list[Pair]:
        """Remove the expired addresses of a name that was taken off the schedule; schedule the rest."""
        ended = [each for each, lookup in entry.items() if lookup.expiry < second]
        removed = self._remove(entry, ended)
        if entry.addresses:
            entry.bucket = self._schedule.add(entry.name, entry.earliest, second)
        else:
            self._discard(entry)
        return removed

    def _trim(self, entry: Entry) -> list[Pair]:
        """Remove the earliest leases above the limit; of equal leases, that of the lower address."""
        ranked = sorted((lookup, address) for address, lookup in entry.items())
        return self._remove(entry, [address for _, address in ranked[: max(0, len(ranked) - self._limit)]])

    def _evict(self, entry: Entry) -> list[Pair]:
        """Remove a name that was taken off the schedule."""
        removed = self._remove(entry, list(entry.addresses))
        self._discard(entry)
        return removed

    def _remove(self, entry: Entry, addresses: list[bytes]) -> list[Pair]:
        """Remove addresses of a name, and return the pairs. The name stays, also without addresses."""
        for address in addresses:
            entry.remove(address)
            self._names.unlink(address, entry.name)
            if address not in self._names:
                self.gained.discard(address)
        if addresses:
            self.pairs -= len(addresses)
            self._note(entry.name)
        return [(entry.name, address) for address in addresses]

    def _discard(self, entry: Entry) -> None:
        """Forget a name without addresses that is not on the schedule."""
        del self._entries[entry.name]
        self.extended.discard(entry.name)
        self._above.pop(entry.name, None)
        last = self._list.pop()
        if last is not entry:
            self._list[entry.place] = last
            last.place = entry.place

    # Bounds

    def _make_room(self, name: bytes, pairs: int, now: float) -> None:
        """Evict names until an answer of so many pairs fits, at most one for each pair and one for the name.

        So no insert takes long.
        """
        most = PAIRS_PER_NAME * self.max_names + 2 * self._limit - pairs
        left = 1 + pairs
        while (
            left
            and self._entries
            and (
                len(self._names) + self.zombies + pairs > self.max_addresses
                or self.pairs > most
                or (len(self._entries) >= self.max_names and name not in self._entries)
            )
        ):
            self.departures.add(self._evict(self._first_due(now)), self.max_names)
            left -= 1

    def _first_due(self, now: float) -> Entry:
        """Take the name off the schedule that is due first, with leases that were extended since."""
        for _ in range(STALE):
            entry = self._entries[self._schedule.pop()]
            if second_after(entry.earliest, now) <= entry.bucket.due:
                return entry
            entry.bucket = self._schedule.add(entry.name, entry.earliest, now)
        return self._entries[self._schedule.pop()]
