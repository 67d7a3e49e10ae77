"""Keeps the rules in step with the neighbour table and the routes (sources/clients/machines.py)."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.daemon import last_machines
from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import routes
from dnsproxy.rules.compiled import version_of
from dnsproxy.sources.clients.machines import RESTS

if TYPE_CHECKING:
    from pathlib import Path

    from dnsproxy.sources.rulebook import Rulebook

_RECHECK: Final = 60.0  # seconds after which the routes are read, and doubtful addresses are asked for, again


async def follow_machines(rules: Rulebook, state_directory: Path | None) -> None:
    """Go on until cancelled. A flood of new MAC addresses takes only a small part of our time."""
    machines, clock = rules.machines, asyncio.get_running_loop().time
    stored = None
    verified: set[bytes] = set()
    with ExitStack() as stack:
        if machines.searched_links:
            stack.enter_context(routes.following(lambda _: machines.forget_routes()))
        while True:
            machines.news.clear()
            started = clock()
            with suppress(DnsproxyError):  # The manager reports rules that it cannot load, and tries again.
                await rules.update_machines()
            # The records of a network's machines have to notice that an address passes to another one.
            if machines.searched_links and any(each.is_wide for each in rules.force.endpoints.endpoints):
                with suppress(OSError):  # Without the table, a record belongs to its IP address.
                    machines.follow()
            # After DHCP has given a machine another address, the kernel keeps the former one too. Until
            # that has failed to answer, the machine looks like a repeater.
            doubtful = _clients_with_one_mac(rules)
            for address in doubtful - verified:
                machines.verify(address)
            verified = doubtful
            known = last_machines.KnownMachines.of(machines.memory(), rules.added.documents())
            if known != stored:
                with suppress(OSError):  # `status` reports a full disk, and the next update tries again.
                    await asyncio.to_thread(last_machines.store, state_directory, known)
                    stored = known
            await asyncio.sleep(RESTS * (clock() - started))

            wait = machines.seconds_until_search()
            if wait is None and machines.are_watched:
                wait = _RECHECK
            if wait is not None and (check := machines.locator.seconds_until_check()):
                wait = min(wait, check)
            try:
                async with asyncio.timeout(wait):
                    await machines.news.wait()
            except TimeoutError:
                machines.forget_routes()  # Only the routes through a gateway have told us of their changes.


def _clients_with_one_mac(rules: Rulebook) -> set[bytes]:
    """Return the packed IPv4 addresses of clients that have the MAC address of another IPv4 address."""
    macs = {address: mac for address, mac in rules.machines.present().items() if version_of(address) == 4}
    uses = Counter(macs.values())
    return {address for address, mac in macs.items() if uses[mac] > 1 and rules.force.endpoints.find(address)}
