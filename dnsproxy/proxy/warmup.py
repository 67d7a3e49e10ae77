"""Warm-up: look up the exact names of the policies before a client asks for them.

Each query is asked in the name of an endpoint, like a query of a client: it is judged and forwarded, and the
endpoint learns the answer. Then the answer is dropped. The queries of a round are spread over time. If a name
fails, its addresses stay until their lease ends, and the next round asks again. Nothing waits for a round.

A large answer comes truncated over UDP. Its question is asked once more over TCP.
"""

from __future__ import annotations

import asyncio
import time
from ipaddress import ip_network
from itertools import count
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.wire.message import SIZE, TRUNCATED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.wire.addresses import Network

PACE: Final = 0.02  # seconds between two queries at least
TYPES: Final = (1, 28)  # A, AAAA
TRIES: Final = 256  # addresses of a prefix that are tried as the endpoint's, where others claim parts of it

Target: TypeAlias = tuple[bytes, bytes]  # (packed client address, wire name)


class WarmUp:
    """A client that asks for endpoints; a Sink for the answers. `interval` is in seconds."""

    def __init__(
        self,
        exchange: Exchange,
        targets: Callable[[], Iterable[Target]],
        interval: float,
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`targets` are read again for each round, so that the next round follows a new policy."""
        self._exchange = exchange
        self._targets = targets
        self._interval = interval
        self._clock = clock
        self._idents = count()

    async def run(self) -> None:
        """Go on until cancelled."""
        while True:
            started = self._clock()
            for source, name in self._targets():
                for qtype in TYPES:
                    self._ask(source, query(next(self._idents), name, qtype), stream=False)
                    await asyncio.sleep(PACE)
            await asyncio.sleep(max(0.0, started + self._interval - self._clock()))

    def send(self, wire: bytes, peer: tuple[bytes, bytes, bool]) -> None:
        """Take an answer; `peer` is (source, question, whether over TCP)."""
        source, question, stream = peer
        if wire[2] & TRUNCATED and not stream:
            self._ask(source, question, stream=True)

    def _ask(self, source: bytes, wire: bytes, *, stream: bool) -> None:
        peer = (source, wire, stream)
        action = self._exchange.query(wire, source, self, peer, self._clock(), stream=stream)
        if action is not None:
            sink, reply, to = action
            sink.send(reply, to)


def query(ident: int, name: bytes, qtype: int) -> bytes:
    """Return a query for a wire name, with recursion desired and an OPT record (RFC 6891 section 6.1.2)."""
    header = (ident & 0xFFFF).to_bytes(2, "big") + b"\x01\x00\x00\x01\x00\x00\x00\x00\x00\x01"
    opt = b"\x00\x00\x29" + SIZE.to_bytes(2, "big") + b"\x00\x00\x00\x00\x00\x00"
    return header + name + qtype.to_bytes(2, "big") + b"\x00\x01" + opt


def targets(force: InForce) -> Iterator[Target]:
    """Yield every exact name of every endpoint that has an address."""
    for endpoint in force.endpoints.endpoints:
        source = address_of(endpoint, force.endpoints)
        if source is not None:
            yield from ((source, name) for name in force.policy.exact_names(endpoint))


def address_of(endpoint: Endpoint, endpoints: EndpointTable) -> bytes | None:
    """Return an address near the start of one of its prefixes that belongs to this endpoint alone."""
    prefixes: tuple[Network, ...] = endpoint.prefixes or (ip_network("127.0.0.1"),)
    for prefix in prefixes:
        for step in range(min(TRIES, prefix.num_addresses)):
            address = (int(prefix.network_address) + step).to_bytes(prefix.max_prefixlen // 8)
            if endpoints.find(address) is endpoint:
                return address
    return None
