"""Queries that wait for their turn while the daemon is behind.

In the socket's buffer, one sender's queries would delay and drive out all others. Reading a datagram costs a
small part of forwarding it, so a listener empties the buffer into this queue. Endpoints take turns, and so do
the addresses of one endpoint.

A sender's queries keep their order as long as their clients still wait for them. Once its oldest query has
been given up, the newest ones go first, or all would be answered too late. None is dropped for its age.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Container

    from dnsproxy.proxy.queries import Datagram

LIMIT: Final = 12 * 1024 * 1024  # octets; a third is for one sender, more than the socket's buffer holds
OVERHEAD: Final = 200  # octets of memory that a datagram takes beside its data
GIVEN_UP: Final = 5.0  # seconds after which stub resolvers repeat a query, or end the lookup


@dataclass(slots=True)
class _Sender:
    datagrams: deque[Datagram] = field(default_factory=deque)
    arrivals: deque[float] = field(default_factory=deque)  # the time of each datagram
    octets: int = 0

    def take(self, now: float) -> Datagram:
        """Remove and return the oldest datagram, or the newest one if the oldest has been given up."""
        if now - self.arrivals[0] < GIVEN_UP:
            self.arrivals.popleft()
            return self.datagrams.popleft()
        self.arrivals.pop()
        return self.datagrams.pop()


@dataclass(slots=True)
class _Endpoint:
    senders: OrderedDict[bytes, _Sender] = field(default_factory=OrderedDict)  # the next one first
    octets: int = 0


class FairQueue:
    """Datagrams by endpoint and address. It is true while one is waiting.

    If the caller gives no times, the datagrams of a sender always keep their order.
    """

    def __init__(self, limit: int = LIMIT, overhead: int = OVERHEAD) -> None:
        self._limit, self._overhead = limit, overhead
        self._endpoints: OrderedDict[str, _Endpoint] = OrderedDict()  # the next one first
        self._octets = 0

    def __bool__(self) -> bool:
        return self._octets > 0

    def add(
        self, endpoint_key: str, address: bytes, datagrams: list[Datagram], now: float = 0.0
    ) -> list[Datagram]:
        """Queue datagrams of one sender, and return those for which there is no room."""
        endpoint = self._endpoints.get(endpoint_key) or _Endpoint()
        sender = endpoint.senders.get(address) or _Sender()
        # What a sender has counts three times, and what its endpoint has twice. So room is left for other
        # addresses of the endpoint, and for other endpoints.
        room = (self._limit - self._octets - endpoint.octets - sender.octets) // 3
        taken = octets = 0
        for wire, _, _ in datagrams:
            size = len(wire) + self._overhead
            if octets + size > room:
                break
            octets += size
            taken += 1
        if taken:
            sender.datagrams.extend(datagrams[:taken])
            sender.arrivals.extend([now] * taken)
            sender.octets += octets
            endpoint.octets += octets
            self._octets += octets
            endpoint.senders[address] = sender
            self._endpoints[endpoint_key] = endpoint
        return datagrams[taken:]

    def take(self, most: int, now: float = 0.0, paused: Container[bytes] = ()) -> list[Datagram]:
        """Remove and return the datagrams of the next `most` turns. A `paused` address loses its turns."""
        taken: list[Datagram] = []
        for _ in range(most):
            if not self._endpoints:
                break
            endpoint_key, endpoint = self._endpoints.popitem(last=False)
            address, sender = endpoint.senders.popitem(last=False)
            if address not in paused:
                datagram = sender.take(now)
                taken.append(datagram)
                size = len(datagram[0]) + self._overhead
                sender.octets -= size
                endpoint.octets -= size
                self._octets -= size
            if sender.datagrams:
                endpoint.senders[address] = sender
            if endpoint.senders:
                self._endpoints[endpoint_key] = endpoint
        return taken
