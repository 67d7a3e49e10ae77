"""Writes the table of firewall/guard.py to the kernel, and reads which packets it has stopped."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall import guard
from dnsproxy.firewall.maps import GUARDED, HEARD
from dnsproxy.nftables import packing
from dnsproxy.nftables.connection import Refusal
from dnsproxy.nftables.foreign_table import Table
from dnsproxy.rules.compiled import version_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.linux.flows import Direction
    from dnsproxy.linux.netlink import Request
    from dnsproxy.namemanager.elements import TableId
    from dnsproxy.nftables.sets import NftSets

_IN_TRANSACTION: Final = 2_000  # elements; in a user namespace, the kernel takes about 200 KB at once


class NftGuard:
    """The guard of the daemon that has its sets in `own_table`. It exists only while it has elements."""

    def __init__(self, sets: NftSets, own_table: TableId) -> None:
        self.table = guard.table_beside(own_table)
        self._sets = sets
        self._is_loaded = False

    async def replace(self, guarded: Sequence[Direction]) -> None:
        """Load the table anew for some packets, or remove it if there are none."""
        self._is_loaded = False
        if not guarded:
            await self.remove()
            return
        declarations = await self._sets.aside(lambda: list(self._declarations()))
        await self._sets.transact([*declarations, *self._elements(guarded[:_IN_TRANSACTION])])
        self._is_loaded = True
        await self.add(guarded[_IN_TRANSACTION:])

    async def add(self, guarded: Sequence[Direction]) -> None:
        """Guard against further packets."""
        if guarded and not self._is_loaded:
            await self.replace(guarded)
            return
        for start in range(0, len(guarded), _IN_TRANSACTION):
            await self._sets.transact(list(self._elements(guarded[start : start + _IN_TRANSACTION])))

    async def remove(self) -> None:
        """Delete the table if it is there, as it also is after a crash or from a saved ruleset."""
        if await self._sets.aside(lambda: Table(self._sets.lister, self.table).declared_sets):
            await self._sets.transact(self._removal())

    async def stopped_keys(self) -> set[bytes]:
        """Return the keys of the packets that the table has stopped since it was loaded."""
        return await self._sets.aside(self._read_stopped_keys) if self._is_loaded else set()

    def _read_stopped_keys(self) -> set[bytes]:
        keys: set[bytes] = set()
        with suppress(Refusal):  # Another program has deleted the table.
            table = Table(self._sets.lister, self.table)
            for name in HEARD.values():
                keys.update(table.keys(name))
        return keys

    def _removal(self) -> list[Request]:
        # Deleting a table fails unless it exists.
        return [packing.new_table(self.table), packing.delete_table(self.table)]

    def _declarations(self) -> Iterator[Request]:
        yield from self._removal()
        yield packing.new_table(self.table)
        for name in (*GUARDED.values(), *HEARD.values()):
            yield packing.new_map(self.table, name)
        for name, chain in guard.chains().items():
            yield packing.new_chain(self.table, name, chain.hook)
            yield from packing.new_rules(self.table, name, chain)

    def _elements(self, guarded: Sequence[Direction]) -> Iterator[Request]:
        for version, name in GUARDED.items():
            keys = [guard.key_of(packets) for packets in guarded if version_of(packets.source) == version]
            yield from packing.add_keys(self.table, name, keys)
