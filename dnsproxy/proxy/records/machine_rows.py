"""The records of machines (`machines.py`) on disk.

A record is a row with all its entries, followed by rows with those that have changed since. When these have
as many entries as the record, one row replaces them all. So a lookup does not rewrite a week of names.
"""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.proxy.records.retention import restored_time
from dnsproxy.proxy.records.seen_rows import read_refusals, refusal_fields
from dnsproxy.util.stored import skipping_unreadable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from dnsproxy.proxy.records.machines import MachineRecord, MachineRecords
    from dnsproxy.proxy.records.seen_rows import Rows

MEMO: Final = "machine/"  # The key goes on with the IP address in hex, and a serial number.
_ROW_COST: Final = 8  # entries that take as much room as the key and the head of a row


@dataclass(slots=True)
class _OnDisk:
    keys: list[str] = field(default_factory=list)
    last: float = -inf  # the record's, when it was taken
    mac: bytes = b""
    room: int = 0  # entries that are left for further rows


class MachineRows:
    """Turns records into rows and back. `offset` is wall clock minus monotonic clock."""

    def __init__(self, records: MachineRecords) -> None:
        self._records = records
        self._on_disk: dict[MachineRecord, _OnDisk] = {}
        self._obsolete: set[str] = set()  # the keys of rows that have to go
        self._serial = 0
        self._wire_names: dict[str, bytes] = {}  # While rows are read, equal names get one object.

    def take(self, rows: Rows, offset: float, *, whole: bool) -> Iterator[None]:
        """Add rows as `Seen.take` does, in one step for each changed record."""
        shortened, self._records.shortened = self._records.shortened, set()
        present = dict.fromkeys(self._records)
        self._discard([each for each in self._on_disk if whole or each in shortened or each not in present])
        for record in present:
            on_disk = self._on_disk.get(record, _OnDisk())
            if record.last > -inf and (record.last, record.mac) != (on_disk.last, on_disk.mac):
                self._add_row(rows, record, offset)
                yield
        rows.update(dict.fromkeys(self._obsolete))
        self._obsolete = set()

    def _add_row(self, rows: Rows, record: MachineRecord, offset: float) -> None:
        on_disk = self._on_disk.get(record)
        # The MAC address tells which rows belong together, and may have been found after the first ones.
        if on_disk is not None and (on_disk.room <= 0 or on_disk.mac != record.mac):
            self._discard([record])
        size = len(record.asked) + len(record.refusals)
        on_disk = self._on_disk.setdefault(record, _OnDisk(room=2 * size))
        asked = {
            name.decode("latin-1"): round(last + offset, 3)
            for name, last in record.asked.items()
            if last >= on_disk.last
        }
        refusals = [entry for entry in record.refusals.values() if entry.last >= on_disk.last]
        self._serial += 1
        key = f"{MEMO}{record.address.hex()}/{self._serial:012}"
        content = record.mac.hex(), record.serial, record.is_listed, asked, *refusal_fields(refusals, offset)
        rows[key] = json.dumps(content, default=lambda octets: octets.decode("latin-1")).encode()
        on_disk.keys.append(key)
        on_disk.room -= len(asked) + len(refusals) + _ROW_COST
        on_disk.last, on_disk.mac = record.last, record.mac

    def _discard(self, records: Iterable[MachineRecord]) -> None:
        """Have the rows of some records deleted. Those that still exist are then written anew."""
        for record in records:
            self._obsolete.update(self._on_disk.pop(record).keys)

    def give_back(self, keys: Iterable[str]) -> None:
        """Count rows as changed again, since they were not written."""
        unwritten = {key for key in keys if key.startswith(MEMO)}
        self._obsolete |= unwritten
        self._discard(
            [each for each, on_disk in self._on_disk.items() if unwritten.intersection(on_disk.keys)]
        )

    def restore(self, memo: Mapping[str, bytes], offset: float, now: float) -> None:
        """Take over the rows of the last process."""
        self._records.clear()
        self._on_disk, self._obsolete = {}, set()
        holders: defaultdict[bytes, dict[bytes, MachineRecord]] = defaultdict(dict)
        for key in sorted(key for key in memo if key.startswith(MEMO)):
            self._obsolete.add(key)  # unless it can be read
            with skipping_unreadable(key):
                _, text, serial = key.split("/")
                self._serial, address = max(self._serial, int(serial)), bytes.fromhex(text)
                record = self._read_row(address, holders[address], json.loads(memo[key]), offset, now)
                on_disk = self._on_disk.setdefault(record, _OnDisk())
                on_disk.keys.append(key)
                on_disk.last, on_disk.mac = record.last, record.mac
                self._obsolete.remove(key)
        self._wire_names = {}
        self._records.sort_holders()  # The order of the rows tells only when each record was written anew.
        # The daemon may have been stopped for long. Whether an endpoint still has a name is settled later.
        self._records.shortened.update(each for each in self._records if each.expire(now, lambda _: True))

    def _read_row(
        self,
        address: bytes,
        holders: dict[bytes, MachineRecord],
        content: list[Any],
        offset: float,
        now: float,
    ) -> MachineRecord:
        """Add a row to the record of its MAC address among the `holders` of its IP address."""
        mac_text, serial, is_listed, asked, names, connections = content
        mac, serial = bytes.fromhex(mac_text), int(serial)
        times = {
            self._wire_names.setdefault(text, text.encode("latin-1")): restored_time(last, offset, now)
            for text, last in dict(asked).items()
        }
        refusals = read_refusals(names, connections, offset, now)
        if mac not in holders:
            holders[mac] = self._records.add(address, mac)
        record = holders[mac]
        record.serial = serial
        self._records.set_listed(record, is_listed=is_listed)
        record.asked |= times
        record.refusals |= refusals
        record.last = max([record.last, *times.values(), *(each.last for each in refusals.values())])
        record.make_room()
        return record
