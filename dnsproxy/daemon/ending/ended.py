"""The connections that we have ended, for as long as one of their ends may still send."""

from __future__ import annotations

import socket
from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.guard import key_of
from dnsproxy.firewall.maps import GUARD_SECONDS
from dnsproxy.namemanager.elements import PROTOCOLS

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from dnsproxy.linux.flows import Direction, Tracked

MOST: Final = 8_192  # connections, whose elements take about 2 MB of the kernel's memory
SILENCE: Final = GUARD_SECONDS  # seconds after its last packet until a connection is forgotten
# An idle TCP connection has had no reset yet. Conntrack would have remembered it for this many seconds.
IDLE_TCP: Final = 5 * 86_400


def guarded_packets(flows: Iterable[Tracked]) -> Iterator[Direction]:
    """Yield the packets that could bring some ended connections back."""
    for flow in flows:
        yield flow.reply
        if flow.original.protocol == socket.IPPROTO_TCP:
            yield flow.original


class EndedFlows(dict["Tracked", float]):
    """Each connection with the time at which it is forgotten, in seconds since 1970. The oldest is first."""

    def note(self, flows: Iterable[Tracked], now: float) -> list[Tracked]:
        """Remember connections that end now, and return those for which the guard has room."""
        # The guard knows packets by their ports. A ping needs none, since its reply can begin no entry.
        with_ports = (flow for flow in flows if flow.original.protocol in PROTOCOLS)
        noted = [flow._replace(mark=0, zone=b"", labelled=b"") for flow in islice(with_ports, MOST)]
        for flow in noted:
            self.pop(flow, None)
            self[flow] = now + (IDLE_TCP if flow.original.protocol == socket.IPPROTO_TCP else SILENCE)
        for oldest in list(islice(self, max(0, len(self) - MOST))):
            del self[oldest]
        return noted

    def renew(self, heard_keys: Container[bytes], now: float) -> None:
        """Keep the connections that have sent one of some packets, which are given as the guard's keys."""
        for flow in self:
            if any(key_of(packets) in heard_keys for packets in guarded_packets([flow])):
                self[flow] = now + SILENCE

    def forget_silent(self, now: float) -> None:
        """Remove the connections whose time is over."""
        for flow in [flow for flow, until in self.items() if until <= now]:
            del self[flow]
