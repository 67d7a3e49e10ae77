"""Ask for a name in the place of a client, to see the answer that the client gets.

The question takes the way of every query: it is judged, and the endpoint learns the answer.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnslib import QTYPE, RCODE, DNSError, DNSRecord

from dnsproxy.explain.why.facts import Reply
from dnsproxy.proxy.own_lookups.lookup import Lookup, query
from dnsproxy.wire.message import STALE, STALE_NXDOMAIN, read_answer, read_query
from dnsproxy.wire.offsets import RCODE_BYTE, RCODE_MASK

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.proxy.exchange import Exchange
    from dnsproxy.wire.actions import Action, Sink

PATIENCE: Final = 5.0  # seconds for one answer
A, AAAA = 1, 28
CHECKING_DISABLED: Final = 0x10  # a bit in the fourth octet of a query
OUTDATED: Final = "a stale answer, because no upstream server answers"
EDE: Final = 15  # the EDNS option with an Extended DNS Error, RFC 8914


class Client:
    """A client of the exchange that belongs to the endpoint `key`; it waits `patience` seconds at most.

    Its packed address `source` does not decide who it is. That may be the first address of a network, which
    no machine has, and which would be refused as an unknown client wherever MAC addresses count.
    """

    def __init__(
        self,
        exchange: Exchange,
        key: str,
        source: bytes,
        clock: Callable[[], float],
        patience: float = PATIENCE,
        server: bytes = b"",
    ) -> None:
        """`server` is the packed address of the server to ask; empty: the proxy."""
        self._server = server
        self._exchange = exchange
        self._key = key
        self._source = source
        self._clock = clock
        self._patience = patience

    async def ask(
        self, name: bytes, version: int = 4, is_permitted: Callable[[bytes], bool] = lambda _: True
    ) -> Reply:
        """Ask for the addresses of a wire name: those of one family, or else of the other."""
        first, second = (A, AAAA) if version == 4 else (AAAA, A)
        reply = await self._ask(name, query(0, name, first))
        # The 0.0.0.0 of a blocklist counts as no address, but is kept if the other family has none either.
        if reply.code == "NOERROR" and not any(map(any, reply.addresses)):
            of_second = await self._ask(name, query(0, name, second))
            if not reply.addresses or any(map(any, of_second.addresses)):
                reply = of_second
        elif reply.code == "NOERROR" and not any(map(is_permitted, reply.addresses)):
            # An entry that permits these private addresses needs those of the other family too.
            of_second = await self._ask(name, query(0, name, second))
            reply = replace(reply, of_other_version=of_second.addresses)
        if reply.code == "SERVFAIL" and not reply.reason:
            # If the server answers once it is told not to check signatures, DNSSEC validation has failed.
            unchecked = bytearray(query(0, name, A))
            unchecked[RCODE_BYTE] |= CHECKING_DISABLED
            again = await self._ask(name, bytes(unchecked))
            reply = replace(reply, bogus=again.code == "NOERROR")
        return reply

    async def _ask(self, name: bytes, wire: bytes) -> Reply:
        answer = await self._send_and_wait(wire)
        if not answer:
            return Reply("SERVFAIL", reason=f"no upstream server has answered within {self._patience:g} s")
        code, (_, end) = answer[RCODE_BYTE] & RCODE_MASK, read_query(wire)
        found, _ttl, cnames, _longest_ttl = (
            ((), 0, (), 0) if code not in (RCODE.NOERROR, RCODE.NXDOMAIN) else read_answer(answer, end, name)
        )
        return Reply(RCODE.get(code), found, cnames, _reason(answer))

    async def _send_and_wait(self, wire: bytes) -> bytes:
        """Return the answer to a query, or b"" if none comes in time."""

        def ask(sink: Sink, *, stream: bool) -> Action | None:
            exchange, source = self._exchange, self._source
            client = exchange.clients.stand_in_by_key(self._key, self._server, source, stream=stream)
            if client is None:  # A reload has removed the endpoint.
                return None
            return exchange.query(wire, source, sink, None, self._clock(), stream=stream, client=client)

        inbox: asyncio.Queue[bytes] = asyncio.Queue()
        Lookup(ask, inbox.put_nowait).start()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._patience):
                return await inbox.get()
        return b""


def _reason(answer: bytes) -> str:
    """Return the text of an Extended DNS Error, or ""."""
    with suppress(DNSError):
        for record in DNSRecord.parse(answer).ar:
            for option in record.rdata if record.rtype == QTYPE.OPT else ():
                if option.code == EDE:  # Its data is a code of two octets, followed by a text.
                    stale = int.from_bytes(option.data[:2]) in (STALE, STALE_NXDOMAIN)
                    return OUTDATED if stale else str(option.data[2:].decode(errors="replace"))
    return ""
