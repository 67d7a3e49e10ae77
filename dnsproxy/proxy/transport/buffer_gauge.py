"""Tells a flood from a stall of the daemon, before a socket's receive buffer overflows.

Both fill the buffer. But a stall does that in one leap, and the buffer empties once the daemon reads again.
In a flood, it keeps filling.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.transport.sockets import buffer_state

if TYPE_CHECKING:
    import socket

HIGH_WATER: Final = 5 / 8  # of the buffer; the rest takes the queries that come until the limit is in place
RELEASE_STEP: Final = 1 / 4  # of the buffer; Linux frees the room of read datagrams in steps up to this size
DATAGRAM: Final = 768  # octets of the buffer that a dropped query would have taken, roughly


class BufferGauge:
    """Watches a socket while its reader is behind. `lost` counts the drops since the previous look."""

    def __init__(self, sock: socket.socket) -> None:
        self.lost = 0
        self._sock = sock
        self._used, _, self._dropped = buffer_state(sock)
        self._largest_leap = 0
        self._growth = 0  # octets, without the largest leap, which may be another stall

    def is_flooded(self) -> bool:
        """Look at the buffer after a turn, and tell whether queries come faster than they are read."""
        used, size, dropped = buffer_state(self._sock)
        self.lost = max(0, dropped - self._dropped)  # The kernel's counter wraps around.
        leap = used - self._used + self.lost * DATAGRAM
        self._used, self._dropped = used, dropped
        self._growth = max(0, self._growth + min(leap, self._largest_leap))
        self._largest_leap = max(leap, self._largest_leap)
        is_nearly_full = self.lost > 0 or used > size * HIGH_WATER
        if is_nearly_full and self._growth > size * RELEASE_STEP:
            self._growth = 0
            return True
        return False
