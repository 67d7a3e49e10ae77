"""Single addresses in a set with `flags interval`.

The kernel stores an interval as two elements: its first address, and the address behind its last one, with a
flag. A start without its end opens all later addresses, so both are always added and deleted together. It
refuses overlapping intervals. `auto-merge` is done by the nft command, whenever the user changes the set.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from typing import TYPE_CHECKING, Final

from dnsproxy.namemanager.user_sets import successor
from dnsproxy.nftables import messages, packing

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from dnsproxy.linux.netlink import Request
    from dnsproxy.namemanager.elements import Element, SetSpec
    from dnsproxy.namemanager.user_sets import UserContent
    from dnsproxy.nftables.connection import Connection
    from dnsproxy.nftables.messages import Boundary

_STEP: Final = 1_000  # intervals in one turn of the loop


async def pair_up(starts: Mapping[bytes, Boundary], ends: Sequence[bytes], into: UserContent) -> None:
    """Make addresses and ranges of the elements of a dump."""
    ends = sorted(ends)
    for count, address in enumerate(sorted(starts), 1):
        position = bisect_right(ends, address)
        end = ends[position] if position < len(ends) else None
        if end != successor(address):
            into.add_range(address, end, starts[address].comment)
        elif starts[address].expires:
            into.add_expiring(address, starts[address].comment)
        else:
            into.add_address(address, starts[address].comment)
        if count % _STEP == 0:
            await asyncio.sleep(0)


def changes(
    connection: Connection,
    spec: SetSpec,
    deletes: Sequence[Element],
    adds: Sequence[Element],
    timeout: int | None,
) -> tuple[list[Request], set[bytes]]:
    """Return the requests for a change, and the addresses that it leaves alone because a range has them.

    The kernel is asked for each address, so the size of the set does not matter. The requests are right only
    for the present generation of the ruleset.
    """
    unwanted = {element.key for element in deletes}
    wanted = {element.key: element for element in reversed(adds)}
    leaving: list[bytes] = []
    coming: list[Element] = []
    in_ranges: set[bytes] = set()
    for address in sorted(unwanted | wanted.keys()):
        found = _start_of(connection, spec, address)
        if found:
            if address not in found or not _ends_behind(connection, spec, address, address):
                in_ranges.add(address)
                continue
            # A wanted address stays as it is, unless it would expire. Then it is deleted and added again.
            if address not in unwanted and not found[address].expires:
                continue
            leaving.append(address)
        if address in wanted:
            coming.append(wanted[address])
    return packing.delete_intervals(spec, leaving) + packing.add_intervals(spec, coming, timeout), in_ranges


def split(
    connection: Connection, spec: SetSpec, elements: Sequence[Element], timeout: int | None
) -> list[Request]:
    """Return the requests that replace a range by its addresses, or none if that range has changed."""
    first, last = elements[0].key, elements[-1].key
    if first not in _start_of(connection, spec, last) or not _ends_behind(connection, spec, first, last):
        return []
    return packing.delete_range(spec, first, last) + packing.add_intervals(spec, elements, timeout)


def _start_of(connection: Connection, spec: SetSpec, address: bytes) -> dict[bytes, Boundary]:
    """Return the start of the interval that has an address, if there is one."""
    return connection.find([packing.get_element(spec, address)], messages.read_boundaries)


def _ends_behind(connection: Connection, spec: SetSpec, first: bytes, last: bytes) -> bool:
    """Tell whether the interval that starts at `first` has no address behind `last`."""
    end = successor(last)
    if end is None:  # It is the highest address.
        return True
    # Kernels differ in how they answer a request for an end, so this asks where the next address belongs.
    return first not in _start_of(connection, spec, end)
