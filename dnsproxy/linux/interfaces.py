"""Checks the names in `firewall.inside`: a misspelt name, or a port of a bridge, governs nobody.

A packet from a client behind a bridge comes in by the bridge, not by its port, as far as the firewall can
see. So rules for a port would never match, and every client behind it would go where it likes.
"""

from __future__ import annotations

import socket
import sys
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.linux import host, netlink
from dnsproxy.linux.netlink import text_of

if TYPE_CHECKING:
    from collections.abc import Iterable

_GET_LINKS = 18  # RTM_GETLINK; linux/rtnetlink.h
_LINK = 16  # octets of struct ifinfomsg, which come before the attributes
_NAME, _MASTER, _INFO = 3, 10, 18  # IFLA_IFNAME, IFLA_MASTER, IFLA_LINKINFO; linux/if_link.h
_MASTER_KIND = 4  # IFLA_INFO_SLAVE_KIND


class Link(NamedTuple):
    """An interface, and the bridge that it is a port of: the number, or 0."""

    name: str
    number: int
    bridge: int


def problems(inside: Iterable[str]) -> list[str]:
    """Return a sentence for each name behind which no client is governed. `veth*` may match nothing yet."""
    links = _links()
    names = {link.number: link.name for link in links}
    found = []
    for pattern in inside:
        matching = [link for link in links if fnmatchcase(link.name, pattern)]
        if not matching and "*" not in pattern:
            found.append(
                f"firewall.inside: there is no interface {pattern}, so its clients are not governed; "
                f"there are {', '.join(sorted(names.values()))}"
            )
        elif matching and all(link.bridge for link in matching):
            bridges = ", ".join(sorted({names[link.bridge] for link in matching}))
            found.append(
                f"firewall.inside: {pattern} is a port of the bridge {bridges}, where its clients come in: "
                f"write {bridges} instead"
            )
    return found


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


def _links() -> list[Link]:
    """Return the interfaces of this network namespace."""
    with host.open_netlink() as reader:
        return [_link(*each) for each in host.dump(reader, _GET_LINKS, _LINK)]


def _link(head: bytes, attributes: dict[int, bytes]) -> Link:
    info = netlink.attributes(attributes.get(_INFO, b""), 0)
    bridged = text_of(info.get(_MASTER_KIND, b"")) == "bridge"
    master = int.from_bytes(attributes[_MASTER], sys.byteorder) if bridged else 0
    return Link(text_of(attributes[_NAME]), int.from_bytes(head[4:8], sys.byteorder), master)
