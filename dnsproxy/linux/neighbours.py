"""Addresses of machines on the same link, with their MAC addresses, from the kernel's neighbour table.

An endpoint can be a machine: all packets with its MAC address, whatever address it uses. The firewall sees
the MAC address of each packet; a query arrives here with an IP address only. This table has the other half.

The kernel keeps it and reports each change. It may not know a client yet from which a first query came. Then
`ask` makes the kernel find out, as if a packet were to be sent there: by ARP or neighbour discovery.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import sys
from typing import TYPE_CHECKING, Final

import structlog
from pyroute2.netlink.rtnl.ndmsg import ndmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from dnsproxy.linux import host, netlink
from dnsproxy.linux.netlink import CREATE, DUMP, Message, Request, attributes, messages
from dnsproxy.wire import addresses
from dnsproxy.wire.addresses import NOBODY

if TYPE_CHECKING:
    from collections.abc import Callable

WAIT: Final = 0.5  # seconds for an answer by ARP or neighbour discovery, which takes a millisecond
ASKED: Final = 1_024  # addresses that are asked for at the same time
KNOWN: Final = 65_536  # addresses; the kernel's own limit is 1,024 unless raised

_BUFFER: Final = 1 << 20
_DATAGRAM: Final = 1 << 16
_EVENTS: Final = 1 << 2  # the bit mask of RTNLGRP_NEIGH (3)
_NEW_ROUTE, _GET_ROUTE = 24, 26  # linux/rtnetlink.h
_NEW, _DELETE, _GET = 28, 29, 30
_FAILED: Final = 0x20  # the state of an address for which no machine answers
_PROBE: Final = 0x10  # the state of one whose machine is being asked whether it still has it
_LEARNED: Final = 0x02 | 0x04 | 0x08  # reachable, stale, delay: neither static nor being asked for
_REPLACE: Final = 0x100  # NLM_F_REPLACE
_DESTINATION, _LINK_ADDRESS = 1, 2  # linux/neighbour.h
_USE: Final = 0x01  # a flag: resolve the address now
_OUT_INTERFACE, _GATEWAY = 4, 5  # of a route
_UNICAST: Final = 1  # the type of a route that leads away from this host

log = structlog.get_logger("dnsproxy")


class Neighbours:
    """The table, kept up to date between `start` and `close`.

    `macs` has the packed MAC address of each packed IP address, b"" for one behind a router, and NOBODY for
    one that no machine has. `changed` is told each address whose entry has changed.
    """

    def __init__(self, macs: dict[bytes, bytes], changed: Callable[[bytes], None]) -> None:
        self.macs = macs
        self._changed = changed
        self._asked: dict[bytes, tuple[asyncio.TimerHandle, list[Callable[[float], None]]]] = {}
        self._routes: dict[int, bytes] = {}  # sequence number of a request for a route -> the address
        self._links: dict[bytes, int] = {}  # the interface of each entry that can be verified
        self._sequence = 0
        self._socket = socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE
        )

    def start(self) -> None:
        """Read the table and follow its changes; OSError if this process may not."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
        self._socket.bind((0, _EVENTS))
        self._send(_GET, DUMP, ndmsg())
        self.catch_up()
        asyncio.get_running_loop().add_reader(self._socket, self.catch_up)

    def close(self) -> None:
        """Stop following; who asked is told."""
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()
        for address in list(self._asked):
            self._answer(address)

    def ask(self, address: bytes, then: Callable[[float], None]) -> bool:
        """Have the kernel find a MAC address; call `then` with the loop's time after `WAIT` seconds at most.

        False, and no call, while too many are asked for.
        """
        if address not in self._asked:
            if len(self._asked) >= ASKED:
                return False
            timer = asyncio.get_running_loop().call_later(WAIT, self._answer, address)
            self._asked[address] = timer, []
            route = rtmsg()
            route["family"], route["dst_len"] = _family(address), 8 * len(address)
            route["attrs"] = [("RTA_DST", addresses.to_text(address))]
            self._routes[self._send(_GET_ROUTE, 0, route)] = address
        self._asked[address][1].append(then)
        return True

    def verify(self, address: bytes) -> None:
        """Ask the machine of an address whether it still has it. If not, the entry goes within seconds."""
        if link := self._links.pop(address, 0):
            entry = ndmsg()
            entry["family"], entry["ifindex"], entry["state"] = _family(address), link, _PROBE
            entry["attrs"] = [("NDA_DST", addresses.to_text(address))]
            self._send(_NEW, _REPLACE, entry)

    def _send(self, kind: int, flags: int, message: ndmsg | rtmsg) -> int:
        """Send a request and return its number."""
        self._sequence = self._sequence % 0xFFFF_FFFF + 1
        message.encode()
        request = Request(kind, flags, message["family"] or 0, bytes(message.data[20:]))
        self._socket.send(netlink.message(request, self._sequence))
        return self._sequence

    def catch_up(self) -> None:
        """Take in all changes that the kernel has reported."""
        while True:
            try:
                datagram = self._socket.recv(_DATAGRAM)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self._send(_GET, DUMP, ndmsg())  # events were lost
                continue
            for message in messages(datagram):
                try:
                    self._handle(message)
                except Exception:  # the other messages are about other machines
                    log.exception("skipped a message about the neighbour table", kind=message.kind)

    def _handle(self, message: Message) -> None:
        if message.kind in (_NEW, _DELETE):
            # Bridges and VXLAN devices report their forwarding entries here too, in the family AF_BRIDGE.
            if message.body[0] in host.IP_FAMILIES:
                self._take(message)
        elif address := self._routes.pop(message.sequence, None):
            self._resolve(address, message)

    def _take(self, message: Message) -> None:
        """Learn one entry of the table. An entry without a MAC address is being resolved, or failed."""
        found = attributes(message.body, 12)
        address = found[_DESTINATION]
        state = int.from_bytes(message.body[8:10], sys.byteorder)
        mac = found.get(_LINK_ADDRESS) if message.kind == _NEW else None
        if mac and (mac[0] & 1 or not any(mac)):  # a group, or the loopback interface
            mac = None
        if self.macs.get(address) != mac:
            self._set(address, mac)
        self._links.pop(address, None)
        if mac and state & _LEARNED:
            self._links[address] = int.from_bytes(message.body[4:8], sys.byteorder)
        if mac is not None or state & _FAILED:
            self._answer(address)

    def _set(self, address: bytes, mac: bytes | None) -> None:
        self.macs.pop(address, None)
        if mac is not None:
            if len(self.macs) >= KNOWN:
                del self.macs[next(iter(self.macs))]
            self.macs[address] = mac
        self._changed(address)

    def _resolve(self, address: bytes, route: Message) -> None:
        """Have a neighbour's MAC address found. This host, and addresses behind a gateway, have none."""
        outside = route.kind == _NEW_ROUTE and route.body[7] == _UNICAST
        found = attributes(route.body, 12) if outside else {}
        link = int.from_bytes(found.get(_OUT_INTERFACE, b""), sys.byteorder)
        if not link or _GATEWAY in found or not host.asks_for_machines(link):
            self._answer(address, near=False)
            return
        entry = ndmsg()
        entry["family"], entry["flags"] = _family(address), _USE
        entry["ifindex"] = link
        entry["attrs"] = [("NDA_DST", addresses.to_text(address))]
        self._send(_NEW, CREATE, entry)

    def _answer(self, address: bytes, *, near: bool = True) -> None:
        """Tell those who asked for an address that its entry is final; `near` says that it is on a link."""
        if address in self._asked:
            timer, waiting = self._asked.pop(address)
            timer.cancel()
            if address not in self.macs:
                self._set(address, NOBODY if near else b"")
            now = asyncio.get_running_loop().time()
            for then in waiting:
                then(now)


def _family(address: bytes) -> int:
    return socket.AF_INET if len(address) == 4 else socket.AF_INET6
