"""Reads the kernel's links, addresses, neighbours and routes as typed values (rtnetlink(7)).

Each function reads the network namespace of the calling thread. `links` and `addresses` can also read the
namespace at the other end of a veth pair, which needs CAP_NET_ADMIN. All of them block, and raise OSError.

The messages are decoded here because nearly every command needs them, and pyroute2 is slow to import.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import netlink
from dnsproxy.linux.netlink import DONE, DUMP, ERROR, Request, attribute, text_of
from dnsproxy.wire.addresses import unmapped

if TYPE_CHECKING:
    from collections.abc import Iterator

IP_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)
DATAGRAM: Final = 1 << 16

# The groups of events, as bit masks, and the types of messages; linux/rtnetlink.h
LINK_EVENTS, NEIGHBOUR_EVENTS, ADDRESS_EVENTS, ROUTE_EVENTS = 0x1, 0x4, 0x10 | 0x100, 0x40 | 0x400
RTM_GETLINK, RTM_GETADDR, RTM_NEWROUTE, RTM_GETROUTE = 18, 22, 24, 26
RTM_DELROUTE = 25
RTM_NEWNEIGH, RTM_DELNEIGH, RTM_GETNEIGH = 28, 29, 30

# The fixed part of each message, with only the fields that are used here.
_IFINFOMSG = Struct("=4xi8x")  # link
_IFADDRMSG = Struct("=BBBBi")  # family, prefix length, flags, scope, link
_NDMSG = Struct("=B3xiHBx")  # family, link, state, flags
_RTMSG = Struct("=7xB4x")  # type
_CACHEINFO = Struct("=4I")

# Attributes; linux/if_link.h, linux/if_addr.h, linux/neighbour.h, linux/rtnetlink.h
_IFLA_IFNAME, _IFLA_LINK, _IFLA_MASTER, _IFLA_LINKINFO = 3, 5, 10, 18
_IFLA_LINK_NETNSID, _IFLA_TARGET_NETNSID = 37, 46
_IFLA_INFO_KIND, _IFLA_INFO_SLAVE_KIND = 1, 4
_IFA_ADDRESS, _IFA_LOCAL, _IFA_CACHEINFO, _IFA_FLAGS, _IFA_TARGET_NETNSID = 1, 2, 6, 8, 10
_NDA_DST, _NDA_LLADDR, _NDA_CACHEINFO, _NDA_FLAGS_EXT = 1, 2, 3, 15
_NUD_NOARP, _NUD_PERMANENT = 0x40, 0x80
_NTF_EXT_LEARNED, NTF_ROUTER = 0x10, 0x80
_RTA_DST, _RTA_SRC, _RTA_IIF, _RTA_OIF, _RTA_GATEWAY, _RTA_PREFSRC, _RTA_MARK = 1, 2, 3, 4, 5, 7, 16
_RTN_UNICAST, _RTN_LOCAL = 1, 2
_RT_TABLE_LOCAL, _RTPROT_STATIC, _LOOPBACK_LINK = 255, 4, 1
_SOL_NETLINK, _NETLINK_GET_STRICT_CHK = 270, 12


class Link(NamedTuple):
    """A network interface. Other interfaces are given by their number, and 0 means none."""

    name: str
    number: int
    bridge: int = 0  # the master, if that is a bridge
    kind: str = ""  # such as "veth" or "macvlan"; empty for loopback and physical devices
    master: int = 0
    master_kind: str = ""
    peer: int = 0  # the other end of a pair, or the parent of a macvlan or VLAN
    peer_namespace: int | None = None  # the ID of the peer's namespace, if that is another one

    @property
    def macvlan_parent(self) -> int:
        """The interface whose link this macvlan shares, if both are in this namespace."""
        return self.peer if self.kind == "macvlan" and self.peer_namespace is None else 0


class Address(NamedTuple):
    """A packed IP address of an interface."""

    address: bytes
    link: int
    prefix_length: int
    is_global: bool  # its scope is neither the host nor the link
    flags: int  # IFA_F_*
    preferred_seconds: int
    created: int  # in hundredths of a second since the boot


class Neighbour(NamedTuple):
    """An entry of the neighbour table."""

    address: bytes
    link: int
    mac: bytes | None  # None if it is unresolved, or belongs to a group or the loopback interface
    state: int  # NUD_*
    age: float  # seconds since the kernel has heard of it
    flags: int = 0  # NTF_*
    extended_flags: int = 0  # NTF_EXT_*, such as `managed`; only a program sets these

    @property
    def is_configured(self) -> bool:
        """Whether the administrator or a program has set this entry, so that it is not the kernel's own."""
        is_static = self.state & (_NUD_PERMANENT | _NUD_NOARP)
        return bool(is_static or self.flags & _NTF_EXT_LEARNED or self.extended_flags)


class Route(NamedTuple):
    """Where a route leads. `link` is 0 unless it leads away from this host."""

    link: int = 0
    gateway: bytes | None = None


def links(namespace: int | None = None) -> list[Link]:
    """Return all interfaces of this namespace, or of a link's `peer_namespace`."""
    with open_netlink() as reader:
        filters = _filter_by(reader, _IFLA_TARGET_NETNSID, namespace)
        return [_parse_link(*entry) for entry in dump(reader, RTM_GETLINK, _IFINFOMSG.size, filters)]


def addresses(namespace: int | None = None) -> list[Address]:
    """Return all IP addresses of this namespace, or of a link's `peer_namespace`."""
    with open_netlink() as reader:
        filters = _filter_by(reader, _IFA_TARGET_NETNSID, namespace)
        return [_parse_address(*entry) for entry in address_entries(reader, filters)]


def neighbours() -> list[Neighbour]:
    """Return the entries of the ARP and neighbour discovery tables."""
    with open_netlink() as reader:
        entries = dump(reader, RTM_GETNEIGH, _NDMSG.size)
        return [_parse_neighbour(head, attributes) for head, attributes in entries if head[0] in IP_FAMILIES]


def neighbour_at(reader: socket.socket, address: bytes, link: int) -> Neighbour | None:
    """Return the present entry of a packed address on an interface. `reader` must get no events."""
    reader.send(netlink.message(neighbour_query(address, link), 1))
    reply = next(netlink.messages(reader.recv(DATAGRAM)))
    return neighbour_in(reply) if reply.kind == RTM_NEWNEIGH else None


def routes(link: int) -> list[Route]:
    """Return the routes out of an interface, in all routing tables."""
    with open_netlink() as reader:
        filters = _filter_by(reader, _RTA_OIF, link)
        return [_parse_route(*entry) for entry in dump(reader, RTM_GETROUTE, _RTMSG.size, filters)]


def routed_networks(link: int) -> list[tuple[bytes, int, Route]]:
    """Return the `routes` that lead away from this host, each with its packed network and prefix length."""
    found = []
    with open_netlink() as reader:
        for head, attributes in dump(reader, RTM_GETROUTE, _RTMSG.size, _filter_by(reader, _RTA_OIF, link)):
            family, prefix_length, route = head[0], head[1], _parse_route(head, attributes)
            if family in IP_FAMILIES and route.link:
                everything = bytes(4 if family == socket.AF_INET else 16)  # A default route names no network.
                found.append((attributes.get(_RTA_DST, everything), prefix_length, route))
    return found


def route_to(address: bytes, *, source: bytes = b"", link: int = 0, mark: int = 0) -> Route:
    """Return the route that a packet to a packed address would take.

    The rules of `ip rule` may choose it by the packet's `source`, its incoming `link` and its `mark`.
    """
    reply = _ask_for_route(address, source, link, mark)
    return route_in(reply) if reply.kind == RTM_NEWROUTE else Route()


def source_towards(address: bytes, *, mark: int = 0) -> bytes:
    """Return the address from which this host would send to a packed address, or b"" if it cannot."""
    reply = _ask_for_route(address, mark=mark)
    if reply.kind != RTM_NEWROUTE:
        return b""
    _, attributes = _split(reply, _RTMSG.size)
    return attributes.get(_RTA_PREFSRC, b"")


def _ask_for_route(address: bytes, source: bytes = b"", link: int = 0, mark: int = 0) -> netlink.Message:
    request = route_request(address)
    body = request.body + attribute(_RTA_MARK, mark.to_bytes(4, sys.byteorder))
    if source:
        body += attribute(_RTA_SRC, source) + attribute(_RTA_IIF, link.to_bytes(4, sys.byteorder))
    with open_netlink() as reader:
        reader.send(netlink.message(request._replace(body=body), 1))
        return next(netlink.messages(reader.recv(DATAGRAM)))


def set_local_route(network: bytes, prefix_length: int, *, present: bool) -> None:
    """Add or delete the route that makes the addresses of a network this host's, unless that is done."""
    kind, flags = (RTM_NEWROUTE, netlink.CREATE) if present else (RTM_DELROUTE, 0)
    body = bytes((_RT_TABLE_LOCAL, _RTPROT_STATIC, 0, _RTN_LOCAL)) + bytes(4)
    body += attribute(_RTA_DST, network) + attribute(_RTA_OIF, _LOOPBACK_LINK.to_bytes(4, sys.byteorder))
    request = bytearray(netlink.message(Request(kind, flags | netlink.ACK, _family(network), body), 1))
    request[17] = prefix_length  # It follows the family, where `Request` has no field.
    with open_netlink() as writer:
        writer.send(request)
        number = netlink.error_number(next(netlink.messages(writer.recv(DATAGRAM))))
    if number not in (0, errno.EEXIST, errno.ESRCH):
        raise OSError(number, os.strerror(number))


def route_request(address: bytes) -> Request:
    """Return the request for the route to a packed address."""
    return Request(RTM_GETROUTE, 0, _family(address), bytes(_RTMSG.size - 4) + attribute(_RTA_DST, address))


def neighbour_request(address: bytes, link: int, how: int, *, state: int = 0, flags: int = 0) -> Request:
    """Return the request that sets a neighbour's entry. `how` has the flags of the request (NLM_F_*)."""
    head = _NDMSG.pack(0, link, state, flags)[4:]  # `Request` supplies the first four octets
    return Request(RTM_NEWNEIGH, how, _family(address), head + attribute(_NDA_DST, address))


def neighbour_query(address: bytes, link: int) -> Request:
    """Return the request that reads a neighbour's entry."""
    return neighbour_request(address, link, 0)._replace(kind=RTM_GETNEIGH)


def route_in(message: netlink.Message) -> Route:
    """Return the route in a reply or event."""
    return _parse_route(*_split(message, _RTMSG.size))


def neighbour_in(message: netlink.Message) -> Neighbour | None:
    """Return the neighbour in a reply or event; None for the forwarding entry of a bridge or VXLAN device."""
    return _parse_neighbour(*_split(message, _NDMSG.size)) if message.body[0] in IP_FAMILIES else None


def open_netlink(groups: int = 0) -> socket.socket:
    """Return a socket for requests, which also gets the events of `groups`."""
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
    opened.bind((0, groups))
    return opened


def dump(
    reader: socket.socket, kind: int, octets: int, filters: bytes = b""
) -> Iterator[tuple[bytes, dict[int, bytes]]]:
    """Ask the kernel for a whole table; yield each entry as its first `octets` and its attributes."""
    reader.send(netlink.message(Request(kind, DUMP, 0, bytes(octets - 4) + filters), 1))
    while True:
        for message in netlink.messages(reader.recv(DATAGRAM)):
            if message.kind in (DONE, ERROR):
                if number := netlink.error_number(message):
                    raise OSError(number, os.strerror(number))
                return
            yield _split(message, octets)


def address_entries(reader: socket.socket, filters: bytes = b"") -> Iterator[tuple[bytes, dict[int, bytes]]]:
    """Yield the IP addresses of all interfaces as `dump` does."""
    for head, attributes in dump(reader, RTM_GETADDR, _IFADDRMSG.size, filters):
        if head[0] in IP_FAMILIES:  # the kernel also lists those of MCTP and Phonet
            yield head, attributes


def local_address(attributes: dict[int, bytes]) -> bytes:
    """Return the packed address in an entry. On a point-to-point link, IFA_ADDRESS is the other end."""
    return unmapped(attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS])


def _filter_by(reader: socket.socket, kind: int, value: int | None) -> bytes:
    if value is None:
        return b""
    reader.setsockopt(_SOL_NETLINK, _NETLINK_GET_STRICT_CHK, 1)  # otherwise the kernel ignores the filter
    return attribute(kind, value.to_bytes(4, sys.byteorder, signed=True))


def _split(message: netlink.Message, octets: int) -> tuple[bytes, dict[int, bytes]]:
    return message.body[:octets], netlink.attributes(message.body, octets)


def _parse_link(head: bytes, attributes: dict[int, bytes]) -> Link:
    info = netlink.attributes(attributes.get(_IFLA_LINKINFO, b""), 0)
    master, master_kind = _number(attributes, _IFLA_MASTER), text_of(info.get(_IFLA_INFO_SLAVE_KIND, b""))
    return Link(
        name=text_of(attributes[_IFLA_IFNAME]),
        number=_IFINFOMSG.unpack(head)[0],
        bridge=master if master_kind == "bridge" else 0,
        kind=text_of(info.get(_IFLA_INFO_KIND, b"")),
        master=master,
        master_kind=master_kind,
        peer=_number(attributes, _IFLA_LINK),
        peer_namespace=_number(attributes, _IFLA_LINK_NETNSID) if _IFLA_LINK_NETNSID in attributes else None,
    )


def _parse_address(head: bytes, attributes: dict[int, bytes]) -> Address:
    _, prefix_length, low_flags, scope, link = _IFADDRMSG.unpack(head)
    preferred, _, created, _ = _CACHEINFO.unpack(attributes.get(_IFA_CACHEINFO, bytes(_CACHEINFO.size)))
    flags = low_flags | _number(attributes, _IFA_FLAGS)
    return Address(local_address(attributes), link, prefix_length, scope == 0, flags, preferred, created)


def _parse_neighbour(head: bytes, attributes: dict[int, bytes]) -> Neighbour:
    _, link, state, flags = _NDMSG.unpack(head)
    mac = attributes.get(_NDA_LLADDR, b"")
    is_machine = any(mac) and not mac[0] & 1  # loopback has zeros, and the lowest bit marks a group
    confirmed, _, updated, _ = _CACHEINFO.unpack(attributes.get(_NDA_CACHEINFO, bytes(_CACHEINFO.size)))
    age = min(confirmed, updated) / 100
    extended_flags = _number(attributes, _NDA_FLAGS_EXT)
    return Neighbour(
        attributes[_NDA_DST], link, mac if is_machine else None, state, age, flags, extended_flags
    )


def _parse_route(head: bytes, attributes: dict[int, bytes]) -> Route:
    if _RTMSG.unpack(head)[0] != _RTN_UNICAST:
        return Route()
    return Route(_number(attributes, _RTA_OIF), attributes.get(_RTA_GATEWAY))


def _number(attributes: dict[int, bytes], kind: int) -> int:
    return int.from_bytes(attributes.get(kind, b""), sys.byteorder, signed=True)


def _family(address: bytes) -> int:
    return socket.AF_INET if len(address) == 4 else socket.AF_INET6
