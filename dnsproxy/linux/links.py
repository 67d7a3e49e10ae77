"""Creates links, addresses and routes in the calling thread's network namespace, without `ip`."""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING

from dnsproxy.linux import netlink
from dnsproxy.linux.pyroute import narrow_import

with narrow_import():
    from pyroute2.netlink.rtnl import RTM_NEWADDR, RTM_NEWLINK, RTM_NEWROUTE
    from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, ifaddrmsg
    from pyroute2.netlink.rtnl.ifinfmsg import IFF_UP, ifinfmsg
    from pyroute2.netlink.rtnl.rtmsg import rtmsg

if TYPE_CHECKING:
    from collections.abc import Mapping

_MAIN_TABLE, _HOST_SCOPE, _UNICAST, _LOCAL = 254, 254, 1, 2  # linux/rtnetlink.h


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def add_veth(name: str, peer: str, namespace: int) -> None:
    """Create a pair of links; `namespace` is a descriptor of the peer's."""
    other = {"attrs": [("IFLA_IFNAME", peer), ("IFLA_NET_NS_FD", namespace)]}
    info = [("IFLA_INFO_KIND", "veth"), ("IFLA_INFO_DATA", {"attrs": [("VETH_INFO_PEER", other)]})]
    _request(RTM_NEWLINK, ifinfmsg, {"IFLA_IFNAME": name, "IFLA_LINKINFO": {"attrs": info}})


def set_up(name: str, mtu: int) -> None:
    """Bring a link up."""
    _request(RTM_NEWLINK, ifinfmsg, {"IFLA_IFNAME": name, "IFLA_MTU": mtu}, flags=IFF_UP, change=IFF_UP)


def add_address(link: str, address: str, length: int) -> None:
    """Give a link an address that is usable at once."""
    _request(
        RTM_NEWADDR,
        ifaddrmsg,
        {"IFA_LOCAL": address, "IFA_ADDRESS": address},
        family=family_of(address),
        prefixlen=length,
        index=socket.if_nametoindex(link),
        flags=IFA_F_NODAD,
    )


def add_route(gateway: str, address: str | None = None) -> None:
    """Add a route to a single address, or else the default route."""
    family = family_of(gateway)
    attributes, length = {"RTA_GATEWAY": gateway}, 0
    if address is not None:
        attributes["RTA_DST"], length = address, 32 if family == socket.AF_INET else 128
    _request(RTM_NEWROUTE, rtmsg, attributes, family=family, dst_len=length, table=_MAIN_TABLE, type=_UNICAST)


def add_local_default(family: int) -> None:
    """Make every address local that has no other route."""
    attributes = {"RTA_OIF": socket.if_nametoindex("lo")}
    _request(
        RTM_NEWROUTE, rtmsg, attributes, family=family, table=_MAIN_TABLE, type=_LOCAL, scope=_HOST_SCOPE
    )


def _request(kind: int, layout: type, attributes: Mapping[str, object], **fields: int) -> None:
    message = layout()
    message.update(fields, attrs=list(attributes.items()))
    message["header"].update(type=kind, flags=netlink.REQUEST | netlink.ACK | netlink.CREATE)
    message.encode()
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(message.data)
        if number := netlink.error_number(next(netlink.messages(kernel.recv(8192)))):
            raise OSError(number, os.strerror(number))
