"""The clock of the queries. It ticks fast only while something can become overdue."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.util.beat import until_beat

if TYPE_CHECKING:
    from dnsproxy.linux.suspend import SleepMeter
    from dnsproxy.proxy.exchange import Exchange

IDLE_TICK: Final = 1.0  # seconds; nothing else tells us that the host has slept


async def keep_time(exchange: Exchange, suspended: SleepMeter, tick: float) -> None:
    """End attempts and queries whose time is over, and let the time count that the host has slept."""
    now, asked = asyncio.get_running_loop().time, asyncio.Event()
    exchange.flights.on_start = asked.set
    while True:
        # A recent question keeps the fast tick, so that steady traffic does not wake this task each time.
        if asked.is_set() or not exchange.flights.is_idle:
            asked.clear()
            await asyncio.sleep(tick)
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(until_beat(IDLE_TICK)):
                    await asked.wait()
        if slept := suspended.take():
            exchange.age(slept, now())
        for sink, wire, peer in exchange.expire(now()):
            sink.send(wire, peer)
