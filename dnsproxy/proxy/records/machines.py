"""Which machine has asked for a name or was refused something, and when.

The caches and the memory for refusals (`seen.py`) belong to endpoints, and an endpoint can be a whole
network. A *machine record* belongs to one IP address together with the MAC address that had it, whatever its
endpoint is. So a machine keeps its record when it gets another endpoint, and the next holder of its address
begins with an empty one.

For example, lan.yaml lists 10.1.0.0/24. 10.1.0.5 asks for a.example, and 10.1.0.6 is refused b.example:

    endpoint lan            has the addresses of a.example, and the refusal of b.example
    10.1.0.5 at 02:…:05     has asked for a.example
    10.1.0.6 at 02:…:06     was refused b.example

Anybody can forge a sender, so there are limits. A machine is *listed* if an endpoint has its single address
or its MAC address. It always gets a record, which no other sender can shorten. All other machines share a
number of records and a number of names. The host, units, containers and pods have no record here, because
each of them is an endpoint. `machine_rows.py` has the form on disk.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from heapq import nlargest
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.records.retention import AUDIT_KEPT, KEPT
from dnsproxy.proxy.records.seen_entries import SeenName

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from dnsproxy.proxy.records.seen_entries import SeenConnection, Subject
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable

UNLISTED: Final = 1_024  # records of machines that are not listed
FIRST_ROOM: Final = 32  # names that every record can have
MOST_ROOM: Final = 4_096  # names of one record
SHARED_ROOM: Final = 131_072  # further names of all machines that are not listed
LATEST: Final = 64  # names that stay although nothing else is stored about them; they identify a device
HOLDERS: Final = 4  # records of one IP address
ADDRESSES: Final = 16  # records that count as listed because of one MAC address

_NAMES_PER_REFUSAL: Final = 4  # A refusal takes more memory, so a record has fewer of them.
_MAC_SIZE: Final = 6
_IPV4_SIZE: Final = 4


class MachineRecord:
    """What one machine has done at one address. Times are monotonic seconds."""

    __slots__ = (
        "_ask_for_room",
        "address",
        "asked",
        "is_listed",
        "last",
        "mac",
        "refusals",
        "room",
        "serial",
    )

    def __init__(
        self, address: bytes, mac: bytes, serial: int, ask_for_room: Callable[[MachineRecord], bool]
    ) -> None:
        self.address = address
        self.mac = mac  # empty if it is not known, as behind another router
        self.serial = serial  # An earlier holder of the address has a lower one.
        self.is_listed = False
        self.last = -inf  # of its last query or refused connection
        self.asked: dict[bytes, float] = {}  # the last time of each wire name that was allowed or audited
        self.refusals: dict[Subject, SeenName | SeenConnection] = {}  # with the connections of an audit
        self.room = FIRST_ROOM  # the limit for `asked`
        self._ask_for_room = ask_for_room

    def note_lookup(self, name: bytes, now: float) -> None:
        """Note a query that is answered. `ReadyReplies.find` repeats these lines, to save the call."""
        self.last = self.asked[name] = now
        if len(self.asked) > self.room:
            self.make_room()

    def note_refusal(self, subject: Subject, entry: SeenName | SeenConnection) -> None:
        """Add or replace the entry of a name or a connection."""
        self.last, self.refusals[subject] = entry.last, entry
        if len(self.refusals) * _NAMES_PER_REFUSAL > self.room:
            self.make_room()

    def make_room(self) -> None:
        """Get within the limits: by more room if there is some, and else by dropping the oldest entries."""
        while len(self.asked) > self.room or len(self.refusals) * _NAMES_PER_REFUSAL > self.room:
            if not self._ask_for_room(self):
                self.shorten()

    def shorten(self) -> None:
        """Cut what exceeds its limit down to three quarters of that, so that this is rarely needed."""
        asked, refusals, kept = self.asked, self.refusals, self.room * 3 // 4
        if len(asked) > self.room:
            self.asked = dict(sorted(asked.items(), key=lambda item: item[1])[-kept:])
        if len(refusals) * _NAMES_PER_REFUSAL > self.room:
            oldest_first = sorted(refusals.items(), key=lambda item: item[1].last)
            self.refusals = dict(oldest_first[-(kept // _NAMES_PER_REFUSAL) :])

    def may_share_machine(self, other: MachineRecord) -> bool:
        """Tell whether nothing proves that another record is of another machine."""
        are_both_ipv4 = len(self.address) == len(other.address) == _IPV4_SIZE
        return self.mac == other.mac and (self is other or not are_both_ipv4)

    def latest_names(self, most: int) -> list[bytes]:
        """Return the names of its last queries, whether they were answered or refused, the last one first."""
        refused = (each for each in self.refusals.values() if isinstance(each, SeenName))
        times = self.asked | {each.name: max(each.last, self.asked.get(each.name, -inf)) for each in refused}
        return nlargest(most, times, key=times.__getitem__)

    def expire(self, now: float, is_remembered: Callable[[bytes], bool]) -> bool:
        """Drop the old refusals, and the names of which its endpoint has no trace. Tell whether any went."""
        asked, refusals = self.asked, self.refusals
        ended = {name for name in asked if not is_remembered(name)}
        if ended:
            latest = nlargest(LATEST, asked, key=asked.__getitem__)
            ended.difference_update(name for name in latest if asked[name] >= now - KEPT)
        old = {
            key for key, each in refusals.items() if each.last < now - (AUDIT_KEPT if each.audited else KEPT)
        }
        if ended or old:
            self.asked = {name: last for name, last in asked.items() if name not in ended}
            self.refusals = {key: each for key, each in refusals.items() if key not in old}
        return bool(ended or old)


class MachineRecords:
    """The records of all machines."""

    def __init__(self) -> None:
        self.macs: Mapping[bytes, bytes] = {}  # the neighbour table, as `EndpointTable` takes it
        self.is_shared_mac: Callable[[bytes], bool] = lambda _: False  # It has proved to be a repeater's.
        # Hears of each address whose record is dropped, since its clients must not go on filling that.
        self.on_drop: Callable[[bytes], None] = lambda _: None
        self.on_room: Callable[[], None] = lambda: None  # The senders without a record can get one now.
        self.shortened: set[MachineRecord] = set()  # These have lost entries that may still be on disk.
        self._by_address: dict[bytes, list[MachineRecord]] = {}  # The latest holder comes last.
        self._by_mac: dict[bytes, list[MachineRecord]] = {}
        self._unlisted = 0
        self._spare_room = SHARED_ROOM

    def __iter__(self) -> Iterator[MachineRecord]:
        """Iterate over a copy, because records come and go between two steps of a listing."""
        return iter([record for holders in self._by_address.values() for record in holders])

    # -- finding records --------------------------------------------------------------------------------

    def at(self, address: bytes) -> MachineRecord | None:
        """Return the record of the machine that has a packed address now, or had it last."""
        holders, mac = self._by_address.get(address), self._mac_of(address)
        if not holders:
            return None
        if not mac:
            return holders[-1]
        if not holders[-1].mac:  # A first query can come before the kernel has found its sender.
            holders[-1].mac = mac
            self._by_mac.setdefault(mac, []).append(holders[-1])
        record = next((each for each in holders if each.mac == mac), None)
        if record is not None and record is not holders[-1]:  # An earlier holder is back.
            holders.remove(record)
            holders.append(record)
        return record

    def of_machine(self, address: bytes) -> list[MachineRecord]:
        """Return the records of the machine that has a packed IP or MAC address, in both IP versions."""
        if len(address) == _MAC_SIZE:
            return list(self._by_mac.get(address, ()))
        record = self.at(address)
        mac = record.mac if record else self._mac_of(address)
        alone = [record] if record else []
        if not mac or self.is_shared_mac(mac):
            return alone
        with_mac = self._by_mac.get(mac, [])
        in_ipv4 = [each for each in with_mac if len(each.address) == _IPV4_SIZE]
        # The kernel has several IPv4 addresses for the machines behind a repeater.
        present = {each.address for each in in_ipv4 if self._mac_of(each.address) == mac}
        if len(address) == _IPV4_SIZE:
            present.add(address)
        if len(present) > 1:
            return alone
        if len(present.union(each.address for each in in_ipv4)) <= 1:
            return list(with_mac)
        # A further address is the former one of this machine, or that of a neighbour that has left. Either
        # way, what has been used since then is of one machine.
        left_at = max(each.last for each in in_ipv4 if each.address not in present)
        in_use = [each for each in with_mac if each.last > left_at or each.address in present]
        return in_use if record in in_use else alone

    def own_mac(self, address: bytes) -> bytes:
        """Return the MAC address at a packed IP address, or b"" if it is unknown or may be a repeater's."""
        mac = self._mac_of(address)
        in_ipv4 = [each for each, other in self.macs.items() if other == mac and len(each) == _IPV4_SIZE]
        return b"" if len(in_ipv4) > 1 or self.is_shared_mac(mac) else mac

    def names_of_connection(self, machine: MachineRecord, names: Collection[bytes]) -> list[bytes]:
        """Return those wire names of an address for which a machine may have connected to it."""
        records = self.of_machine(machine.address)
        if asked := [name for name in names if any_has_asked(records, name)]:
            return asked
        # It may use an answer of which nobody knows who has asked for it. And behind a tunnel, its lookups
        # in the other IP version have a record of their own.
        wanted = set(names)
        perhaps_own: set[bytes] = set()
        of_others: set[bytes] = set()
        for record in self:
            if common := record.asked.keys() & wanted:
                (perhaps_own if machine.may_share_machine(record) else of_others).update(common)
        return [name for name in names if name in perhaps_own or name not in of_others]

    def by_endpoint(self, table: EndpointTable) -> dict[str, list[MachineRecord]]:
        """Return the records of the machines that each endpoint has now, by its key."""
        found = defaultdict(list)
        for record in self:
            if (endpoint := self.endpoint_of(record, table)) is not None:
                found[endpoint.key].append(record)
        return dict(found)

    def endpoint_of(self, record: MachineRecord, table: EndpointTable) -> Endpoint | None:
        """Return the endpoint of a record's machine, or None if only its former address could tell."""
        by_mac = table.claims.get(record.mac)
        if by_mac is not None and record.mac in by_mac.written_macs:
            return by_mac
        if self.at(record.address) is not record:
            return None
        is_known_by_mac = by_mac is not None and len(record.address) != _IPV4_SIZE
        return by_mac if is_known_by_mac else table.find(record.address)

    def _mac_of(self, address: bytes) -> bytes:
        mac = self.macs.get(address, b"")
        return mac if len(mac) == _MAC_SIZE else b""

    # -- records come and go ----------------------------------------------------------------------------

    def meet(self, address: bytes, endpoint: Endpoint) -> MachineRecord | None:
        """Return the record for a sender, which may be a new one. None if it needs none, or gets no room."""
        if not has_records(endpoint):
            return None
        record, mac = self.at(address), self._mac_of(address)
        is_listed = self._is_listed(address, mac, endpoint, record)
        if record is None:
            if not is_listed and self._unlisted >= UNLISTED:
                # A neighbour on a link need not wait for `make_room`, while senders may be forged.
                without_mac = (each for each in self._unlisted_records() if not each.mac)
                if not mac or (doubtful := next(without_mac, None)) is None:
                    return None
                self._drop(doubtful)
            record = self.add(address, mac)
        self.set_listed(record, is_listed=is_listed)
        return record

    def _is_listed(
        self, address: bytes, mac: bytes, endpoint: Endpoint, record: MachineRecord | None
    ) -> bool:
        if address in endpoint.single_addresses:
            return True
        if not mac:  # The kernel forgets a neighbour that is silent.
            return record is not None and record.is_listed and record.mac in endpoint.macs
        # A machine can take any number of addresses.
        others = sum(each.is_listed and each is not record for each in self._by_mac.get(mac, ()))
        return mac in endpoint.macs and others < ADDRESSES

    def add(self, address: bytes, mac: bytes) -> MachineRecord:
        """Return a new record, as that of the latest holder of an address."""
        # The first holder stays, so a sender with changing MAC addresses replaces only its own records.
        holders = sorted(self._by_address.get(address, ()), key=attrgetter("serial"))
        if len(holders) >= HOLDERS:
            self._drop(min(holders[1:], key=attrgetter("is_listed", "last")))
        record = MachineRecord(address, mac, holders[-1].serial + 1 if holders else 0, self._give_room)
        self._by_address.setdefault(address, []).append(record)
        if mac:
            self._by_mac.setdefault(mac, []).append(record)
        self._count(record, 1)
        return record

    def sort_holders(self) -> None:
        """Take the machine that has used an address last for its latest holder."""
        for holders in self._by_address.values():
            holders.sort(key=attrgetter("last"))

    def set_listed(self, record: MachineRecord, *, is_listed: bool) -> None:
        """Take a record out of the shared limits, or put it under them."""
        self._count(record, -1)
        record.is_listed = is_listed
        self._count(record, 1)

    def _count(self, record: MachineRecord, sign: int) -> None:
        if not record.is_listed:
            self._unlisted += sign
            self._spare_room -= sign * (record.room - FIRST_ROOM)

    def _give_room(self, record: MachineRecord) -> bool:
        """Double the room of a record, if the limits permit that."""
        if record.room >= MOST_ROOM or not (record.is_listed or record.room <= self._spare_room):
            return False
        self._resize(record, 2 * record.room)
        return True

    def _resize(self, record: MachineRecord, room: int) -> None:
        self._count(record, -1)
        record.room = room
        self._count(record, 1)

    def _drop(self, record: MachineRecord) -> None:
        for index, key in (self._by_address, record.address), (self._by_mac, record.mac):
            if key:
                index[key].remove(record)
                if not index[key]:
                    del index[key]
        self._count(record, -1)
        self.shortened.discard(record)
        self.on_drop(record.address)

    def clear(self) -> None:
        """Drop all records."""
        for record in self:
            self._drop(record)

    def make_room(self) -> None:
        """If the machines that are not listed have used up a limit, free a part of it for newcomers."""
        if self._unlisted >= UNLISTED:
            # Nobody answers for a forged address, so the records without a MAC address go first.
            in_order = sorted(self._unlisted_records(), key=lambda each: (bool(each.mac), each.last))
            for record in in_order[: -UNLISTED // 2]:
                self._drop(record)
            self.on_room()
        if self._spare_room < MOST_ROOM:
            grown = [record for record in self._unlisted_records() if record.room > FIRST_ROOM]
            largest = max(record.room for record in grown)
            for record in grown:
                if record.room == largest:
                    self._resize(record, largest // 2)
                    record.shorten()

    def _unlisted_records(self) -> Iterable[MachineRecord]:
        return (record for record in self if not record.is_listed)

    def expire(
        self, table: EndpointTable, now: float, is_remembered: Callable[[str, bytes], bool]
    ) -> Iterator[None]:
        """Drop what has ended, in one step for each record. `is_remembered` takes an endpoint and a name."""
        for record in self:
            if record not in self._by_address.get(record.address, ()):  # It has gone since the last step.
                continue
            endpoint = self.endpoint_of(record, table)
            key = endpoint.key if endpoint else ""
            if record.expire(now, partial(is_remembered, key)):
                self.shortened.add(record)
            if not (record.asked or record.refusals):
                self._drop(record)
            yield


def has_records(endpoint: Endpoint) -> bool:
    """Tell whether the clients of an endpoint are machines that get records."""
    return not (endpoint.is_host or endpoint.is_local or endpoint.managed or endpoint.is_command)


def any_has_asked(records: Iterable[MachineRecord], name: bytes) -> bool:
    """Tell whether one of some machines has got an answer for a wire name."""
    return any(name in record.asked for record in records)
