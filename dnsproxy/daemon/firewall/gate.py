"""Closes units and users while no daemon has them in its rules, and opens them again when one does.

A slice gets a new number whenever systemd makes it, so no rule can name it in advance. The unit
dnsproxy-gate@.service therefore runs inside the slice before any service does, and calls `without_daemon`
unless the daemon takes the slice.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.config import Config
from dnsproxy.daemon import last_rules
from dnsproxy.daemon.firewall import boot, switch
from dnsproxy.errors import DocumentError
from dnsproxy.firewall import closed
from dnsproxy.linux import cgroups, rtnetlink, subuid
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.rules.units import SOURCES, slice_path
from dnsproxy.sources import inputs

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from dnsproxy.firewall.ruleset import Firewall
    from dnsproxy.namemanager.elements import TableId
    from dnsproxy.rules.endpoints import Endpoint


def without_daemon(key: str, number: int, settings: Path) -> str:
    """Close an endpoint's slice, unless the files show that nothing is refused to it. Return the outcome."""
    if switch.is_off():
        return f"{key} is left open, because all restrictions are switched off"
    config, must_close, opened = Config(), True, closed.NOTHING
    try:
        config = inputs.settings(settings)
        loaded = last_rules.load_files(config)
    except DocumentError as error:
        must_close = not boot.was_left_open(key)
        verdict = "is closed until the daemon restricts it" if must_close else "stays open as before"
        outcome = f"{key} {verdict}; the files have an error: {error}"
    else:
        endpoint = loaded.endpoints.claims.get(key)
        if endpoint is None or not endpoint.units:
            must_close, outcome = False, f"{key} is left open, because no endpoint of this name has units"
        elif not closed.is_enforced(loaded.policy, endpoint):
            must_close, outcome = False, f"{key} is left open, because no policy is enforced for it"
        else:
            opened = loaded.policy.connections(endpoint)
            outcome = f"{key} is closed until the daemon restricts it"
    firewall = closed.for_slice(config.sets.table, slice_path(key), number, opened)
    asyncio.run(_set_closed(firewall, must_close=must_close))
    return outcome


def open_slice(table: TableId, key: str) -> None:
    """Open an endpoint's slice, if its gate has closed it."""
    if number := cgroups.number(slice_path(key)):
        asyncio.run(_set_closed(closed.for_slice(table, slice_path(key), number), must_close=False))


def open_users(table: TableId, endpoints: Sequence[Endpoint]) -> None:
    """Open the users of some endpoints, if a boot has closed them."""

    async def run() -> None:
        sets = NftSets()
        try:
            await release(sets, table, endpoints, unknown=False)
        finally:
            await sets.close()

    asyncio.run(run())


def close_machines(firewall: Firewall) -> None:
    """Load the firewall for devices and this host, or remove it if it has no chains."""
    asyncio.run(_set_closed(firewall, must_close=bool(firewall.chains)))


async def open_machines(sets: NftSets, table: TableId) -> bool:
    """Open the devices and this host, and tell whether a boot or `firewall close` had closed them."""
    had_machines = await _kept(sets, closed.gate_table(table, closed.MACHINES)).remove()
    had_forwarding = await _kept(sets, closed.gate_table(table, closed.FORWARDING)).remove()
    return had_machines or had_forwarding


async def close_forwarding(sets: NftSets, firewall: Firewall) -> None:
    """Load a firewall that was made for the daemon's table into a table beside it."""
    beside = replace(firewall, table=closed.gate_table(firewall.table, closed.FORWARDING))
    await _kept(sets, beside.table).enforce(beside)


async def _set_closed(firewall: Firewall, *, must_close: bool) -> None:
    sets = NftSets()
    try:
        kept = _kept(sets, firewall.table)
        await (kept.enforce(firewall) if must_close else kept.remove())
    finally:
        await sets.close()


def _kept(sets: NftSets, table: TableId) -> NftFirewall:
    # The daemon has to delete the table, so it has no owner.
    return NftFirewall(sets, table, owned=False, bridges=False)


async def release(sets: NftSets, table: TableId, governed: Sequence[Endpoint], *, unknown: bool) -> None:
    """Open the users and the slices of the endpoints that are `governed` in the kernel.

    With `unknown`, also open those that belong to none of these endpoints.
    """
    _, prefix = closed.gate_table(table, "")
    names = [name for name in await _kept(sets, table).tables() if name.startswith(prefix)]
    in_rules = {str(endpoint.cgroup) for endpoint in governed}
    for name in names:
        subject = name.removeprefix(prefix)
        is_unknown = unknown and subject not in (
            str(cgroups.number(slice_path(each.key))) for each in governed
        )
        if subject in in_rules or is_unknown:
            await _kept(sets, (table[0], name)).remove()
        elif subject == closed.USERS:
            await _release_users(sets, table, governed)


async def _release_users(sets: NftSets, table: TableId, governed: Sequence[Endpoint]) -> None:
    kept = _kept(sets, closed.gate_table(table, closed.USERS))
    blocked = [_user_ids(values) for values in await kept.compared_values(closed.OUTPUT) if values]
    uids = [uid for endpoint in governed for uid in endpoint.uids]
    subordinates = await asyncio.to_thread(subuid.ranges_of, uids)
    released = [*(range(uid, uid + 1) for uid in uids), *subordinates]

    def is_released(ids: range) -> bool:
        return any(ids[0] in each and ids[-1] in each for each in released)

    remaining = [ids for ids in blocked if not is_released(ids)]
    if not remaining:
        await kept.remove()
    elif remaining != blocked:
        await kept.enforce(closed.for_users(table, dict.fromkeys(remaining, closed.NOTHING)))


def _user_ids(compared: Sequence[bytes]) -> range:
    """Return the IDs that a rule matches. Only the two ends of a range are in network byte order."""
    numbers = [int.from_bytes(value, sys.byteorder if len(compared) == 1 else "big") for value in compared]
    return range(numbers[0], numbers[-1] + 1)


def route_sources(*, present: bool) -> None:
    """Add or delete the route by which replies reach the IPv6 addresses of units and users."""
    network = SOURCES[6]
    with suppress(OSError):  # A host without IPv6 sends no such query.
        rtnetlink.set_local_route(network.network_address.packed, network.prefixlen, present=present)
