"""Tells which network this host is in. The functions block, and find nothing if netlink is forbidden."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Final, NamedTuple

from dnsproxy.linux import routes, rtnetlink
from dnsproxy.wire.addresses import from_text, to_text

_PUBLIC_ADDRESSES: Final = from_text("1.0.0.0"), from_text("2400::")  # No packet is sent there.
_TUNNELS: Final = "tun", "wireguard"
_SECONDARY: Final = 0x01  # IFA_F_SECONDARY, which for IPv6 marks a temporary address


class Gateway(NamedTuple):
    """The router of a default route. Many networks share its address, but not its MAC address."""

    address: str
    mac: str = ""  # empty until the kernel has resolved the address


def default_gateway() -> Gateway | None:
    """Return the router towards the internet, preferring IPv4. A point-to-point link has none."""
    with suppress(OSError):
        for route in map(rtnetlink.route_to, _PUBLIC_ADDRESSES):
            if route.gateway:
                return Gateway(to_text(route.gateway), _mac_of(route.gateway, route.link))
    return None


def takes_default_route(address: bytes) -> bool:
    """Tell whether packets for a packed address go the same way as those for the internet."""
    (anywhere,) = (each for each in _PUBLIC_ADDRESSES if len(each) == len(address))
    return rtnetlink.route_to(address) == rtnetlink.route_to(anywhere)


def has_left(former: Gateway) -> bool:
    """Tell whether this host is now in another network than that of a gateway. Being offline is no move."""
    present = default_gateway()
    if present is None or (":" in present.address) != (":" in former.address):
        return False  # During a boot, one IP version is up before the other.
    # A VPN or a second uplink may have taken the default route, while the former network is still there.
    address = from_text(former.address)
    for link, _ in socket.if_nameindex():
        if address in routes.gateways([link]):
            mac = _mac_of(address, link)
            if not (mac and former.mac) or mac == former.mac:
                return False
    return True


def fingerprint() -> set[object]:
    """Return a value that changes when this host joins or leaves a network or a VPN.

    Containers, temporary addresses and renewed leases do not change it.
    """
    marks: set[object] = set()
    with suppress(OSError):
        links = {link.number for link in rtnetlink.links() if link.kind in _TUNNELS}
        links.update(rtnetlink.route_to(address).link for address in _PUBLIC_ADDRESSES)
        for entry in rtnetlink.addresses():
            if entry.link not in links or not entry.is_global or entry.flags & _SECONDARY:
                continue
            if len(entry.address) == 4:
                marks.add((entry.address, entry.created))  # The next network may assign the same address.
            else:
                marks.add(entry.address[:8])
    return marks


def _mac_of(address: bytes, link: int) -> str:
    for neighbour in rtnetlink.neighbours():
        if (neighbour.address, neighbour.link) == (address, link) and neighbour.mac:
            return neighbour.mac.hex(":")
    return ""
