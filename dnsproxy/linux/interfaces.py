"""Checks the names in `firewall.inside`: a misspelt name, or a port of a bridge, governs nobody.

A packet from a client behind a bridge comes in by the bridge, not by its port, as far as the firewall can
see. So rules for a port would never match, and every client behind it would go where it likes.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.linux import rtnetlink

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

SETTLE = 0.3  # seconds after a change of an interface, in which further ones join it


class Neighbour(NamedTuple):
    """A machine on a link of this host, and the seconds since the kernel has heard of it."""

    mac: bytes
    age: float
    inside: bool


def neighbours(inside: Sequence[str]) -> dict[bytes, Neighbour]:
    """Read the kernel's neighbour table once, by packed address."""
    links = matching(inside)
    return {
        entry.address: Neighbour(entry.mac, entry.age, entry.link in links)
        for entry in rtnetlink.neighbours()
        if entry.mac and len(entry.mac) == 6
    }


def problems(inside: Iterable[str]) -> list[str]:
    """Return a sentence for each name with ungoverned clients. `veth*` may match nothing yet."""
    links, inside = rtnetlink.links(), tuple(inside)
    names = {link.number: link.name for link in links}
    found = []
    for pattern in inside:
        matching = [link for link in links if fnmatchcase(link.name, pattern)]
        if not matching and "*" not in pattern:
            found.append(
                f"firewall.inside: there is no interface {pattern}, so its clients are not filtered; "
                f"available interfaces: {', '.join(sorted(names.values()))}"
            )
        masters = {names[link.bridge] for link in matching if link.bridge}
        if bridges := ", ".join(sorted(name for name in masters if not matches(name, inside))):
            found.append(
                f"firewall.inside: {pattern} is a port of the bridge {bridges}, so its clients' traffic "
                f"arrives on the bridge: list {bridges} "
                f"{'instead' if all(link.bridge for link in matching) else 'too'}"
            )
    return found


def bridges_among(inside: Sequence[str]) -> list[str]:
    """Return the bridges whose names match one of some patterns."""
    return [link.name for link in rtnetlink.links() if link.kind == "bridge" and matches(link.name, inside)]


def macvlans(inside: Sequence[str]) -> tuple[tuple[str, str], ...]:
    """Return the name of each macvlan with that of its parent, if both are inside."""
    if not inside:
        return ()
    links = {link.number: link for link in rtnetlink.links() if matches(link.name, inside)}
    children = [link for link in links.values() if link.macvlan_parent in links]
    return tuple((child.name, links[child.macvlan_parent].name) for child in children)


async def watch(inside: Sequence[str], changed: Callable[[], Awaitable[None]]) -> None:
    """Call back whenever `problems` or `macvlans` has another result, until this is cancelled."""
    loop = asyncio.get_running_loop()
    with rtnetlink.open_netlink(rtnetlink.LINK_EVENTS) as events:
        events.setblocking(False)
        known: object = [], ()
        while True:
            found = await asyncio.to_thread(lambda: (problems(inside), macvlans(inside)))
            if found != known:
                known = found
                await changed()
            with suppress(OSError):  # all events are read, or some were lost
                await loop.sock_recv(events, 1)
                await asyncio.sleep(SETTLE)
                while True:
                    events.recv(1)


def matches(name: str, inside: Iterable[str]) -> bool:
    """Tell whether an interface is one of `firewall.inside`."""
    return any(fnmatchcase(name, pattern) for pattern in inside)


def matching(inside: Sequence[str]) -> set[int]:
    """Return the numbers of the present interfaces of `firewall.inside`."""
    return {number for number, name in socket.if_nameindex() if matches(name, inside)}


def towards(address: bytes, *, source: bytes = b"", incoming: str = "", mark: int = 0) -> str:
    """Return the interface by which a packed address is reached; "" for this host, and without a route."""
    try:
        link = socket.if_nametoindex(incoming) if incoming else 0
        return socket.if_indextoname(rtnetlink.route_to(address, source=source, link=link, mark=mark).link)
    except OSError:
        return ""


def is_inside(address: bytes, inside: Iterable[str]) -> bool:
    """Tell whether a packed address is behind one of `firewall.inside`."""
    return matches(towards(address), inside)


def numbers(inside: Iterable[str]) -> list[int]:
    """Return the number of each interface that is named without a star, 0 if there is none; in a moment."""
    found = []
    for name in inside:
        if "*" not in name:
            try:
                found.append(socket.if_nametoindex(name))
            except OSError:
                found.append(0)
    return found
