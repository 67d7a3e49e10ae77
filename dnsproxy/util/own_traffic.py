"""How the daemon's own requests, those of DynDNS and of the hooks, get past the policy of its host.

Their sockets carry the daemon's mark, and their names do not depend on the proxy's verdict. That holds only
inside `OwnTraffic.run`, so other programs, and DynDNS without the proxy, are like any client.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


class OwnTraffic(NamedTuple):
    """The firewall mark, and a way to look a name up."""

    mark: int
    look_up: Callable[[str, int], Awaitable[list[str]]]  # takes a host name and an address family

    async def run(self, job: Callable[[], Awaitable[None]]) -> None:
        """Run a job. It needs a task of its own, whose requests are the daemon's from then on."""
        _current.set(self)
        await job()


_current: Final[ContextVar[OwnTraffic | None]] = ContextVar("own_traffic", default=None)


def mark(sock: socket.socket) -> None:
    """Give a socket the daemon's mark, if the daemon is the sender."""
    traffic = _current.get()
    if traffic is not None and traffic.mark:
        with suppress(PermissionError):  # A daemon without CAP_NET_ADMIN manages no firewall.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, traffic.mark)


async def addresses_of(host: str, family: int) -> list[str]:
    """Return the addresses that the daemon finds for a host. Without any, the caller asks the system.

    socket.gaierror means that the name cannot be resolved at present.
    """
    traffic = _current.get()
    return [] if traffic is None else await traffic.look_up(host, family)
