"""Tells which end has opened a connection, where conntrack may be wrong.

If conntrack misses the start of a connection, as while no rules are loaded, it takes the end that speaks next
for the client. A download then looks like a login, and a login like a download. For TCP, an entry shows that
its handshake was missed. For UDP it does not, so an entry is turned around only on strong evidence.
"""

from __future__ import annotations

import socket
from functools import cached_property
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import conntrack, flows, sock_diag, sockets

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from dnsproxy.linux.flows import Direction, Tracked

_FIRST_UNPRIVILEGED_PORT: Final = 1_024
_FIRST_CLIENT_PORT: Final = 32_768  # Linux and other systems give their clients ports from here on.


def live_connections(
    addresses: Container[bytes], is_local: Callable[[bytes], bool]
) -> dict[Tracked, flows.LiveEntry]:
    """Return the entries from or to some addresses, by the connection as it was opened. This blocks."""
    with conntrack.open_socket(sock_diag.NETLINK_SOCK_DIAG) as diag:
        evidence = _Evidence(diag, addresses, is_local)
        found = {}
        for entry in flows.live_with(addresses):
            flow = entry.flow
            if evidence.is_backwards(entry):
                flow = flow._replace(original=flow.reply, reply=flow.original)
            found[flow] = entry
        return found


class _Evidence:
    """What the ports of an entry and the sockets of this host show."""

    def __init__(
        self, diag: socket.socket, withdrawn: Container[bytes], is_local: Callable[[bytes], bool]
    ) -> None:
        self._diag = diag
        self._withdrawn = withdrawn
        self._is_local = is_local

    def is_backwards(self, entry: flows.LiveEntry) -> bool:
        """Tell whether the first packet that conntrack has seen was one of the server's."""
        seen, answer = entry.flow.original, entry.flow.reply
        # A client chooses its own port, so ports alone must not turn its UDP flow into a login.
        if seen.protocol == socket.IPPROTO_UDP and seen.source in self._withdrawn:
            is_from_service = seen.source_port < _FIRST_UNPRIVILEGED_PORT <= seen.port
            return is_from_service or self._is_from_client_socket(answer)
        if not entry.is_picked_up:
            return False
        if self._is_local(seen.source):
            return seen.reversed() in self._accepted
        if self._is_local(answer.source):
            return answer.reversed() not in self._accepted
        return seen.source_port < _FIRST_CLIENT_PORT <= seen.port

    def _is_from_client_socket(self, sent: Direction) -> bool:
        if not self._is_local(sent.source) or sent.source_port < _FIRST_CLIENT_PORT:
            return False
        owner = sock_diag.owner_of(self._diag, sent)
        return owner is not None and owner.is_connected

    @cached_property
    def _accepted(self) -> set[Direction]:
        return set(sockets.accepted())
