"""The IPv4 address of the line itself: the one of this host, or that of the router before it.

It is asked by default, because services outside cannot see a carrier's NAT: all of them see the carrier's
address and agree. If this host has a public address or a carrier's, that is the answer. If it has a private
one, its gateway is asked by UPnP. Other devices in the network are not asked.
"""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.dyndns.agreement import is_carriers
from dnsproxy.dyndns.sources import SourceError, router
from dnsproxy.wire.addresses import from_text, is_public, to_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.dyndns.agreement import Prefix
    from dnsproxy.util.http_client import Limits

ROUTES: Final = Path("/proc/net/route")
_NO_ADDRESS: Final = "00000000"  # 0.0.0.0; that file has addresses in hex, in the host's byte order
OUTSIDE: Final = ("198.41.0.4", 53)  # any public address; nothing is sent to it


async def ask(
    length: int, limits: Limits, own: Callable[[], bytes] | None = None, routes: Path = ROUTES
) -> bytes | Prefix:
    """Return the packed IPv4 address of the line. `own` returns the one of this host."""
    if length != 4:
        raise SourceError("cannot detect IPv6 addresses: use interface:NAME, or fritzbox with a suffix")
    address = (own or own_address)()
    if is_public(address) or is_carriers(address):
        return address
    text = await asyncio.to_thread(routes.read_text)
    return await router.ask(f"igd:{to_text(gateway(text))}", length, limits)


def own_address() -> bytes:
    """Return the address from which this host would send to the Internet."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect(OUTSIDE)  # finds a route, and sends nothing
        return from_text(sock.getsockname()[0])


def gateway(routes: str) -> bytes:
    """Return the default gateway in the text of /proc/net/route, the one with the lowest metric."""
    found = []
    for line in routes.splitlines()[1:]:  # The first line has the titles of the columns.
        _interface, destination, next_hop, _flags, _references, _uses, metric, mask, *_ = line.split()
        if destination == mask == _NO_ADDRESS and next_hop != _NO_ADDRESS:
            found.append((int(metric), next_hop))
    if not found:
        raise SourceError("this host has a private address and no gateway")
    _, next_hop = min(found)
    return int(next_hop, 16).to_bytes(4, "little")
