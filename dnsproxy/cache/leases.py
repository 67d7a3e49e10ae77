"""The addresses of one name, and how long each of them may be used."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.cache.schedule import Bucket

FEW: Final = 8  # addresses that a tuple finds as fast as a dict


class Lookup(NamedTuple):
    """The times of one answer, shared by all its addresses. Of two lookups the greater one counts.

    `expiry` and `looked_up` are monotonic seconds. `ttl` is in seconds, already raised to the minimum.
    """

    expiry: float
    looked_up: float
    ttl: int

    def aged(self, seconds: float) -> Lookup:
        """Return the same lookup, made so many seconds earlier."""
        return Lookup(self.expiry - seconds, self.looked_up - seconds, self.ttl)


class Record(NamedTuple):
    """One lookup of a name, with the addresses that still have it."""

    name: bytes
    lookup: Lookup
    addresses: tuple[bytes, ...]


def records(name: bytes, leased: Iterable[tuple[bytes, Lookup]]) -> list[Record]:
    """Return the lookups of a name, each with its addresses."""
    shared: dict[Lookup, list[bytes]] = {}
    for address, lookup in leased:
        shared.setdefault(lookup, []).append(address)
    return [Record(name, lookup, tuple(addresses)) for lookup, addresses in shared.items()]


class Entry:
    """One name of a cache: its addresses with their lookups, its bucket, and its place in the list.

    Most names have a few addresses that come in one answer, so all of them have the same lookup. `addresses`
    is then the tuple of the answer itself, which all caches share; a dict would take 200 octets more in each.
    If lookups differ, `addresses` is a dict from address to lookup.
    """

    __slots__ = ("addresses", "bucket", "lookup", "name", "place")

    def __init__(
        self, name: bytes, bucket: Bucket, place: int, addresses: Sequence[bytes], lookup: Lookup
    ) -> None:
        self.name = name
        self.bucket = bucket  # where the name is in the cache's schedule
        self.place = place  # its index in the cache's list of entries
        self.lookup = lookup  # of all addresses, while they are a tuple
        self.addresses: tuple[bytes, ...] | dict[bytes, Lookup] = ()
        self.add(addresses, lookup)

    def get(self, address: bytes) -> Lookup | None:
        """Return the lookup of an address."""
        known = self.addresses
        if isinstance(known, dict):
            return known.get(address)
        return self.lookup if address in known else None

    def items(self) -> Iterable[tuple[bytes, Lookup]]:
        """Return all addresses, each with its lookup."""
        known = self.addresses
        return known.items() if isinstance(known, dict) else [(each, self.lookup) for each in known]

    def records(self) -> list[Record]:
        """Return the lookups, each with its addresses."""
        if isinstance(self.addresses, tuple):  # nearly always
            return [Record(self.name, self.lookup, self.addresses)] if self.addresses else []
        return records(self.name, self.addresses.items())

    @property
    def earliest(self) -> float:
        """The expiry of the earliest lease."""
        known = self.addresses
        return (min(known.values()) if isinstance(known, dict) else self.lookup).expiry

    def renew(self, addresses: Sequence[bytes], lookup: Lookup) -> bool:
        """Extend the leases of these addresses. Return False, perhaps halfway, if one is unknown."""
        known = self.addresses
        if isinstance(known, tuple):
            found = set(addresses)
            if found.difference(known):
                return False
            if not found or lookup <= self.lookup:
                return True
            if len(found) == len(known):  # all addresses, in another order
                self.lookup = lookup
                return True
            known = self._split_lookups()
        for address in addresses:
            former = known.get(address)
            if former is None:
                return False
            if former < lookup:
                known[address] = lookup
        return True

    def add(self, addresses: Sequence[bytes], lookup: Lookup) -> tuple[bytes, ...]:
        """Add addresses, and return the new ones. Of a known one, the greater of its two lookups counts."""
        known = self.addresses
        if not known and len(addresses) <= FEW:
            self.lookup = lookup
            new = tuple(addresses if len(set(addresses)) == len(addresses) else dict.fromkeys(addresses))
            self.addresses = new  # `tuple` does not copy a tuple, so that of the answer is shared.
            return new
        known = self._split_lookups()
        new = tuple(dict.fromkeys([each for each in addresses if each not in known]))
        for address in addresses:
            former = known.get(address)
            if former is None or former < lookup:
                known[address] = lookup
        return new

    def age(self, seconds: float) -> None:
        """Let all leases end earlier."""
        self.lookup = self.lookup.aged(seconds)
        if isinstance(self.addresses, dict):
            self.addresses = {address: lookup.aged(seconds) for address, lookup in self.addresses.items()}

    def remove(self, address: bytes) -> None:
        """Remove a known address."""
        if isinstance(self.addresses, dict):
            del self.addresses[address]
        else:
            self.addresses = tuple(each for each in self.addresses if each != address)

    def _split_lookups(self) -> dict[bytes, Lookup]:
        """Give each address a lookup of its own."""
        if isinstance(self.addresses, tuple):
            self.addresses = dict.fromkeys(self.addresses, self.lookup)
        return self.addresses
