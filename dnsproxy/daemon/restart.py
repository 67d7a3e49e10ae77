"""Keeps the ports open while systemd restarts the service, so that queries wait instead of failing.

A daemon gives systemd copies of its sockets before it answers. After a stop or a crash, systemd passes them
to the next daemon. If no start follows, systemd closes them.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from dnsproxy.daemon.build import addresses_of
from dnsproxy.daemon.firewall.interception import transparent_ports
from dnsproxy.errors import DnsproxyError
from dnsproxy.firewall.settings import SERVER_PORT, SPARE_PORT
from dnsproxy.linux import systemd
from dnsproxy.proxy.transport.sockets import bound

if TYPE_CHECKING:
    import socket

    from dnsproxy.config import Config, SocketAddress

CLOSING_TIMEOUT: Final = 2.0  # seconds that systemd gets to close its copies


def take_sockets(config: Config) -> list[socket.socket]:
    """Return those sockets of the previous daemon that these settings use, and close the others. Blocking."""
    usable = []
    deadline = time.monotonic() + CLOSING_TIMEOUT
    for sock in systemd.take_stored_sockets():
        (address,) = addresses_of([sock])
        if _is_used(address, config):
            usable.append(sock)
            continue
        kind = sock.type
        sock.close()
        # A new address in `listen` may need the port, as 0.0.0.0:53 does after 127.0.0.1:53.
        while not _is_free(address, kind) and time.monotonic() < deadline:
            time.sleep(0.01)
    return usable


def _is_used(address: SocketAddress, config: Config) -> bool:
    if any(listener.port == address.port for listener in config.listen):
        return address in config.listen
    redirected_to = SERVER_PORT, SPARE_PORT, *transparent_ports(config)
    return config.firewall.governs and address.is_wildcard and address.port in redirected_to


def _is_free(address: SocketAddress, kind: socket.SocketKind) -> bool:
    try:
        bound(*address, kind).close()
    except DnsproxyError:
        return False
    return True
