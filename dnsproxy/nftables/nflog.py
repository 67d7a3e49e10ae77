"""Packets that the firewall refused, as the kernel reports them: one log group for all endpoints.

The rules limit the reports of each endpoint, so a noisy one hides nothing of others. If they still come
faster than they are read, the kernel drops some.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.errors import FirewallError
from dnsproxy.firewall.ruleset import LOG_GROUP
from dnsproxy.linux import netlink
from dnsproxy.linux.netlink import (
    ACK,
    DONE,
    ERROR,
    Request,
    attribute,
    attributes,
    error_number,
    messages,
    text_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable

_NETLINK_NETFILTER = 12  # linux/netlink.h
_CONFIGURE = 0x0401  # NFULNL_MSG_CONFIG; linux/netfilter/nfnetlink_log.h
_BIND, _COPY, _AT_ONCE = 1, 2, 5  # NFULA_CFG_CMD, NFULA_CFG_MODE, NFULA_CFG_QTHRESH
_MAC, _PACKET, _PREFIX = 8, 9, 10  # NFULA_HWADDR, NFULA_PAYLOAD, NFULA_PREFIX
_FIND_IT = "the second column of /proc/net/netfilter/nfnetlink_log is its process; have it use another group"
_PORTS = (6, 17, 132)  # protocols that begin with two port numbers: TCP, UDP, SCTP


class Refused(NamedTuple):
    """One refused packet.

    `sender` is `namespace.name` of an endpoint, `stranger` or `forged`. Addresses are packed, also the MAC
    address, which is empty for an interface without any. `port` is 0 where the protocol has none.
    """

    sender: str
    mac: bytes
    source: bytes
    target: bytes
    protocol: int
    port: int


async def follow(tell: Callable[[Refused, float], None], listening: socket.socket | None = None) -> None:
    """Call `tell` for each refused packet, with the time of the loop, until this is cancelled.

    FirewallError if another program listens to the log group.
    """
    loop = asyncio.get_running_loop()
    with listening or _listening() as reports:
        while True:
            try:
                datagram = await loop.sock_recv(reports, 1 << 16)
            except OSError as error:
                if error.errno != errno.ENOBUFS:  # some were dropped, the next ones can be read
                    raise
                continue
            for message in messages(datagram):
                if message.kind != DONE:  # it ends a datagram with several packets
                    tell(read(message.body), loop.time())
            await asyncio.sleep(0)  # queries have their turn between two reports


def _listening() -> socket.socket:
    return listen(LOG_GROUP, 64)


def listen(group: int, octets: int) -> socket.socket:
    """Return a socket that gets the first octets of each packet of a log group."""
    wishes = (
        attribute(_BIND, b"\1"),
        attribute(_COPY, octets.to_bytes(4) + b"\2\0"),  # NFULNL_COPY_PACKET
        attribute(_AT_ONCE, bytes((0, 0, 0, 1))),  # else reports wait for others, up to a second
    )
    made = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _NETLINK_NETFILTER)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    for wish in wishes:
        made.send(netlink.message(Request(_CONFIGURE, ACK, 0, wish), 1, group))
        if number := _answer(made):
            made.close()
            busy = number in (errno.EPERM, errno.EBUSY)
            reason = f"another program listens there; {_FIND_IT}" if busy else os.strerror(number)
            raise FirewallError(f"log group {group} cannot report refused packets: {reason}")
    return made


def _answer(made: socket.socket) -> int:
    """Return the errno of the answer to a request; packets may have come before it."""
    while True:
        for message in messages(made.recv(1 << 16)):
            if message.kind == ERROR:
                return error_number(message)


def packet_of(body: bytes) -> bytes:
    """Return the packet in a message of a log group, from its IP header on."""
    return attributes(body)[_PACKET]


def read(body: bytes) -> Refused:
    """Return the refused packet in a message of the log group. The rules let only IPv4 and IPv6 come here."""
    found = attributes(body)
    packet, hardware = found[_PACKET], found.get(_MAC, b"")
    mac = hardware[4 : 4 + int.from_bytes(hardware[:2])]
    if packet[0] >> 4 == 4:
        protocol, source, target, at = packet[9], packet[12:16], packet[16:20], packet[0] % 16 * 4
    else:
        protocol, source, target, at = packet[6], packet[8:24], packet[24:40], 40
    port = int.from_bytes(packet[at + 2 : at + 4]) if protocol in _PORTS else 0
    return Refused(text_of(found[_PREFIX]), mac, source, target, protocol, port)
