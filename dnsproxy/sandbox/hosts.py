"""The names in /etc/hosts. A program finds them without a query, so the daemon has to be told of them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dnsproxy.linux.hosts_file import HOSTS, HostsTable, cached_lines
from dnsproxy.util import files
from dnsproxy.util.watching import FileWatcher

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from dnsproxy.daemon.app import Proxy
    from dnsproxy.sandbox.record import Record

_LONGEST_TTL: Final = 2**31 - 1


class Hosts:
    """Has the daemon treat each allowed name in the file like an answer of DNS that never expires.

    `changed` is called whenever the file or the policy may have changed.
    """

    def __init__(self, record: Record, daemon: Proxy, changed: Callable[[], None]) -> None:
        self._record, self._daemon, self._changed = record, daemon, changed
        self._first_seen = files.signature([HOSTS])

    async def open(self) -> None:
        """Open the addresses of the names that are allowed now. Call it again when more names are."""
        table = HostsTable(cached_lines())
        self._record.host_names = {address: aliases[0] for address, aliases in table.names.items()}
        await self._learn(table.addresses)
        self._changed()

    async def _learn(self, answers: Mapping[bytes, tuple[bytes, ...]]) -> None:
        plan, now, waits = self._daemon.plan, asyncio.get_running_loop().time(), False
        for place in plan.places.values():
            for name, found in answers.items():
                if (grants := place.view.grants(name)).grants:
                    waits |= bool(plan.observe(place.view, grants, name, found, _LONGEST_TTL, now))
        if waits:
            await self._daemon.manager.resync()

    async def follow(self) -> None:
        """Follow the file until cancelled."""
        async for _ in FileWatcher(lambda: [HOSTS], are_edited=False).changes(self._first_seen):
            await self.open()
