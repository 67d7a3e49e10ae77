"""The task that frees the memory of names which clients no longer ask for."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import memory

if TYPE_CHECKING:
    from dnsproxy.proxy.exchange import Exchange

PERIOD: Final = 3_600.0  # seconds; by default, leases and the last answers for links end after this time


async def keep_pruning(exchange: Exchange) -> None:
    """Prune the caches once an hour, until cancelled."""
    while True:
        await asyncio.sleep(PERIOD)
        for _ in exchange.prune(asyncio.get_running_loop().time()):
            await asyncio.sleep(0)
        await asyncio.to_thread(memory.trim)
