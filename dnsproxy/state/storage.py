"""Where DynDNS keeps the states of its records: in the proxy's state, or alone in the same file."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.state.store import InReserveError, Store

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from dnsproxy.state.keeper import Keeper


LOST: Final = "the state on disk was lost, so the first updates are delayed by five minutes"


class SharedStorage:
    """Stores the states of records in the proxy's own state."""

    def __init__(self, keeper: Keeper) -> None:
        self._keeper = keeper

    async def load(self) -> Mapping[str, bytes]:
        """Return all rows by key; DnsproxyError if they were lost."""
        rows = await self._keeper.recall_all()
        if self._keeper.lost:
            raise DnsproxyError(LOST)
        return rows

    async def remember(self, key: str, value: bytes | None) -> None:
        """Store a row; it is on disk when this returns. None deletes it."""
        with suppress(InReserveError):
            await self._keeper.remember(key, value)


def open_storage(folder: Path) -> OwnStorage:
    """Return the storage in a folder; DnsproxyError if another instance uses it, or if it cannot be used."""
    store = Store(folder)
    if not store.acquire():
        raise DnsproxyError(
            f"another instance is running with the state in {folder}. Ask it for its records with "
            "`dnsproxy domains list`, stop it, or choose a different state.directory"
        )
    return OwnStorage(store)


class OwnStorage:
    """Stores the states of records if no proxy runs: in the same file, without touching the other rows."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="state")

    async def load(self) -> Mapping[str, bytes]:
        """Return all rows by key; DnsproxyError if they were lost."""
        state = await self._call(self._store.load)
        if state.notes:
            raise DnsproxyError(f"{LOST}: {state.notes[0]}")
        return state.memo  # type: ignore[no-any-return]

    async def remember(self, key: str, value: bytes | None) -> None:
        """Store a row; it is on disk when this returns. None deletes it."""
        with suppress(InReserveError):
            await self._call(self._store.remember, key, value)

    async def close(self) -> None:
        """Close the file."""
        await self._call(self._store.close)
        self._thread.shutdown()

    async def _call(self, call: Callable[..., Any], *arguments: object) -> Any:  # noqa: ANN401 - what it returns
        running = asyncio.get_running_loop().run_in_executor(self._thread, call, *arguments)
        return await asyncio.shield(running)
