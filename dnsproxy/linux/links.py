"""Creates links, addresses and routes in the calling thread's network namespace, without `ip`."""

from __future__ import annotations

import os
import socket
import struct

from dnsproxy.linux import netlink
from dnsproxy.linux.netlink import attribute

# The messages are packed here, because pyroute2's layouts take longer to import than a sandbox to build.
# linux/rtnetlink.h, linux/if_link.h, linux/if_addr.h and linux/veth.h
_RTM_NEWLINK, _RTM_NEWADDR, _RTM_NEWROUTE = 16, 20, 24
_IFLA_IFNAME, _IFLA_MTU, _IFLA_LINKINFO, _IFLA_NET_NS_FD = 3, 4, 18, 28
_IFLA_INFO_KIND, _IFLA_INFO_DATA, _VETH_INFO_PEER = 1, 2, 1
_IFA_ADDRESS, _IFA_LOCAL, _IFA_F_NODAD, _IFF_UP = 1, 2, 2, 1
_RTA_DST, _RTA_OIF, _RTA_GATEWAY = 1, 4, 5
_MAIN_TABLE, _HOST_SCOPE, _UNICAST, _LOCAL = 254, 254, 1, 2
_IFINFOMSG = struct.Struct("=8xII")  # flags, and the mask of those to change
_IFADDRMSG = struct.Struct("=BBBxI")  # family, prefix length, flags, link
_RTMSG = struct.Struct("=BB2xBxBB4x")  # family, prefix length, table, scope, type


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def add_veth(name: str, peer: str, namespace: int) -> None:
    """Create a pair of links; `namespace` is a descriptor of the peer's."""
    other = _link(peer) + _number(_IFLA_NET_NS_FD, namespace)
    info = attribute(_IFLA_INFO_KIND, b"veth") + attribute(_IFLA_INFO_DATA, attribute(_VETH_INFO_PEER, other))
    _request(_RTM_NEWLINK, _link(name) + attribute(_IFLA_LINKINFO, info))


def set_up(name: str, mtu: int) -> None:
    """Bring a link up."""
    _request(_RTM_NEWLINK, _link(name, _IFF_UP) + _number(_IFLA_MTU, mtu))


def add_address(link: str, address: str, length: int) -> None:
    """Give a link an address that is usable at once."""
    head = _IFADDRMSG.pack(family_of(address), length, _IFA_F_NODAD, socket.if_nametoindex(link))
    _request(_RTM_NEWADDR, head + _address(_IFA_LOCAL, address) + _address(_IFA_ADDRESS, address))


def add_route(gateway: str, address: str | None = None) -> None:
    """Add a route to a single address, or else the default route."""
    family = family_of(gateway)
    attributes, length = _address(_RTA_GATEWAY, gateway), 0
    if address is not None:
        attributes += _address(_RTA_DST, address)
        length = 32 if family == socket.AF_INET else 128
    _request(_RTM_NEWROUTE, _RTMSG.pack(family, length, _MAIN_TABLE, 0, _UNICAST) + attributes)


def add_local_default(family: int) -> None:
    """Make every address local that has no other route."""
    head = _RTMSG.pack(family, 0, _MAIN_TABLE, _HOST_SCOPE, _LOCAL)
    _request(_RTM_NEWROUTE, head + _number(_RTA_OIF, socket.if_nametoindex("lo")))


def _link(name: str, flags: int = 0) -> bytes:
    return _IFINFOMSG.pack(flags, flags) + attribute(_IFLA_IFNAME, name.encode() + b"\0")


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("=I", value))


def _address(kind: int, text: str) -> bytes:
    return attribute(kind, socket.inet_pton(family_of(text), text))


def _request(kind: int, body: bytes) -> None:
    head = struct.pack("=IHH8x", 16 + len(body), kind, netlink.REQUEST | netlink.ACK | netlink.CREATE)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(head + body)
        if number := netlink.error_number(next(netlink.messages(kernel.recv(8192)))):
            raise OSError(number, os.strerror(number))
