"""The addresses of `listen`, which may come and go while the daemon runs, as that of a VPN does.

A socket outlives its address, and works again when the address is back. So a socket is opened once, when its
address is first seen. The exception is a link-local address: its socket is tied to the number of the
interface, and an interface that is made anew has another number.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from socket import SOCK_DGRAM, SOCK_STREAM
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.daemon.build import addresses_of
from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import systemd
from dnsproxy.proxy.transport.sockets import bound, is_missing, resolve
from dnsproxy.util.beat import beat
from dnsproxy.util.waiting import first

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Sequence

    from dnsproxy.config import Config, SocketAddress
    from dnsproxy.proxy.transport.listeners import Listeners

# Seconds between two looks. The host's addresses stay the same when a port is freed, or when IPv6 has found
# that an address is no duplicate.
RECHECK: Final = 1.0

log = structlog.get_logger("dnsproxy")


def awaited_addresses(config: Config, *, from_systemd: bool = True) -> list[SocketAddress]:
    """Return the addresses of `listen` that this host lacks, and that the daemon waits for."""
    if from_systemd and systemd.has_passed_sockets():
        return []
    return [listener for listener in config.listen if listener.port and is_missing(listener.address)]


class Listening:
    """Keeps the sockets of `listen` in step with the interfaces of this host."""

    def __init__(self, sockets: Sequence[socket.socket] = (), awaited: Sequence[SocketAddress] = ()) -> None:
        self._sockets: dict[SocketAddress, list[socket.socket]] = {address: [] for address in awaited}
        for sock in sockets:
            self._sockets.setdefault(addresses_of([sock])[0], []).append(sock)
        self._due = asyncio.Event()
        self._reasons = {
            address: _not_here(address)
            for address, opened in self._sockets.items()
            if not opened or is_missing(address.address)
        }

    @property
    def served(self) -> list[SocketAddress]:
        """The addresses at which queries arrive."""
        return [address for address in self._sockets if address not in self._reasons]

    @property
    def unserved(self) -> list[SocketAddress]:
        """The other addresses."""
        return list(self._reasons)

    @property
    def problem(self) -> str:
        """Why some addresses are not served, or ""."""
        return "; ".join(self._reasons.values())

    def look_again(self) -> None:
        """Take note that the addresses of this host have changed."""
        self._due.set()

    async def follow(
        self, listeners: Listeners, offered: list[socket.socket], changed: Callable[[], None]
    ) -> None:
        """Serve each address while it exists. `offered` are the sockets that a successor would get."""
        for reason in self._reasons.values():
            log.warning("cannot listen on an address", reason=reason)
        while True:
            self._due.clear()
            reasons, former_sockets = {}, list(offered)
            for address in self._sockets:
                if reason := await self._serve(address, listeners, offered):
                    reasons[address] = reason
            former, self._reasons = self._reasons, reasons
            for address in former.keys() - reasons.keys():
                log.info("now listening on an address", listen=str(address))
            for _, reason in reasons.items() - former.items():
                log.warning("cannot listen on an address", reason=reason)
            if reasons != former or offered != former_sockets:
                changed()
            await first(self._due.wait(), beat(RECHECK))

    async def _serve(self, address: SocketAddress, listeners: Listeners, offered: list[socket.socket]) -> str:
        """Open the sockets of an address if it needs new ones. Return why it is not served, or ""."""
        if is_missing(address.address):
            return _not_here(address)
        sockets = self._sockets[address]
        try:
            if sockets and _is_on_former_interface(sockets[0], address):
                listeners.close_at(sockets[0].getsockname())
                offered[:] = [sock for sock in offered if sock not in sockets]
                sockets.clear()
            if not sockets:
                sockets += _bind(address)
                offered += sockets
                await listeners.serve(sockets)
        except DnsproxyError as error:
            return str(error)
        return ""


def _not_here(address: SocketAddress) -> str:
    return (
        f"this host does not have the address of {address}; dnsproxy will listen there as soon as it "
        "appears (if it is mistyped, correct `listen` and restart)"
    )


def _is_on_former_interface(sock: socket.socket, address: SocketAddress) -> bool:
    return "%" in address.address and bool(sock.getsockname() != resolve(*address, SOCK_DGRAM)[1])


def _bind(address: SocketAddress) -> list[socket.socket]:
    with ExitStack() as opened:
        sockets = [opened.enter_context(bound(*address, kind)) for kind in (SOCK_DGRAM, SOCK_STREAM)]
        opened.pop_all()
    return sockets
