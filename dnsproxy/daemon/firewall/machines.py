"""Keeps the machines of the endpoints (sources/machines.py) equal to the neighbour table and the routes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.daemon import last_machines
from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import routes

if TYPE_CHECKING:
    from pathlib import Path

    from dnsproxy.sources.rulebook import Rulebook

_RESTS: Final = 5  # the pause after an update, in times of that update
_RECHECK: Final = 60.0  # seconds after which the addresses of a shared MAC address are asked for again


async def follow_machines(rules: Rulebook, state_directory: Path | None) -> None:
    """Go on until cancelled. A flood of new MAC addresses takes only a small part of our time."""
    clock = asyncio.get_running_loop().time
    stored = None
    with routes.following(lambda _: rules.forget_gateways()):
        while True:
            rules.machine_news.clear()
            started = clock()
            with suppress(DnsproxyError):  # The manager reports rules that it cannot load, and tries again.
                await rules.update_machines()
            known = last_machines.KnownMachines(rules.found_machines.bindings, rules.added.documents())
            if known != stored:
                with suppress(OSError):  # `status` reports a full disk, and the next update tries again.
                    await asyncio.to_thread(last_machines.store, state_directory, known)
                    stored = known
            await asyncio.sleep(_RESTS * (clock() - started))
            with suppress(TimeoutError):
                async with asyncio.timeout(_RECHECK if rules.found_machines.gaps else None):
                    await rules.machine_news.wait()
