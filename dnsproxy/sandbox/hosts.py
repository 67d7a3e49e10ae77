"""The names in /etc/hosts. A program finds them without a query, so the daemon has to be told of them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.linux.inotify import FileWatcher
from dnsproxy.util import files
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from dnsproxy.daemon.app import Proxy
    from dnsproxy.sandbox.record import Record

HOSTS: Final = Path("/etc/hosts")
_PAUSE: Final = 0.1  # seconds between a change of the file and the look at it
_LONGEST_TTL: Final = 2**31 - 1
_BLOCKED: Final = ("0.0.0.0", "::")  # lists of advertisers give these to 100,000 names


def read() -> Iterator[tuple[bytes, list[str]]]:
    """Yield the packed address and the names of each line. Like the C library, skip bad lines (hosts(5))."""
    parse = cache(addresses.from_text)
    with suppress(OSError):
        for line in HOSTS.read_text(errors="replace").lower().splitlines():
            fields = line.partition("#")[0].split()
            if len(fields) > 1 and fields[0] not in _BLOCKED:
                with suppress(ValueError):
                    yield parse(fields[0]), fields[1:]


def loopback_names() -> set[str]:
    """Return the names that mean the loopback."""
    return {"localhost"}.union(*(texts for address, texts in read() if is_loopback(address)))


def is_loopback(address: bytes) -> bool:
    """Tell whether an address means the machine, or the sandbox, that uses it."""
    address = addresses.judged(address)
    return address[0] in (0, 127) if len(address) == 4 else int.from_bytes(address) <= 1


class Hosts:
    """Has the daemon treat each allowed name in the file like an answer of DNS that never expires.

    `changed` is called whenever the file or the policy may have changed.
    """

    def __init__(self, record: Record, daemon: Proxy, changed: Callable[[], None]) -> None:
        self._record, self._daemon, self._changed = record, daemon, changed
        self._first_seen = files.signature([HOSTS])

    async def open(self) -> None:
        """Open the addresses of the names that are allowed now. Call it again when more names are."""
        outside: dict[bytes, tuple[bytes, ...]] = {}
        first_names: dict[bytes, bytes] = {}
        for address, texts in read():
            for text in () if is_loopback(address) else texts:
                with suppress(ValueError):
                    name = names.from_text(text)
                    outside[name] = tuple(dict.fromkeys((*outside.get(name, ()), address)))
                    first_names.setdefault(address, name)
        self._record.host_names = first_names
        await self._learn(outside)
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
        async for _ in FileWatcher(lambda: [HOSTS], _PAUSE).changes(self._first_seen):
            await self.open()
