"""Queries as clients really send them, in the binary format of dnsperf."""

from __future__ import annotations

import random
import struct
from typing import TYPE_CHECKING, NamedTuple

from load import Demand
from world import DOMAIN, SHORT_LIVED

from dnsproxy.proxy.transport.tcp import framed
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Callable

    from world import Workshop

A, AAAA = 1, 28
VARIANTS = 40  # of each name, where they are random
SEARCH = tuple(f".{zone}.{DOMAIN}" for zone in ("default.svc.cluster", "svc.cluster", "cluster"))


def _query(name: bytes, qtype: int = A, opt: bytes = b"") -> bytes:
    return struct.pack(">6H", 0, 0x100, 1, 0, 0, bool(opt)) + name + struct.pack(">2H", qtype, 1) + opt


def _plain(name: str) -> list[bytes]:
    return [_query(names.from_text(name))]


def _with_cookie(name: str) -> list[bytes]:
    opt = struct.pack(">BHHI3H", 0, 41, 1232, 0, 12, 10, 8) + random.randbytes(8)
    return [_query(names.from_text(name), opt=opt)]


def _in_random_case(name: str) -> list[bytes]:
    wire = names.from_text(name)
    return [_query(bytes(map(random.choice, zip(wire, wire.upper(), strict=True))))]


def _with_search_list(name: str) -> list[bytes]:
    return [_query(names.from_text(name + zone), qtype) for zone in (*SEARCH, "") for qtype in (A, AAAA)]


class Traffic(NamedTuple):
    """A kind of traffic. `aim` is our CPU time for a query, as a multiple of dnsdist's."""

    title: str
    aim: float
    queries: Callable[[str], list[bytes]] = _plain
    variants: int = 1
    tcp: bool = False
    rate: int = 0
    expected: str = "NOERROR"

    def demand(self, workshop: Workshop) -> Demand:
        """Write the queries into a file."""
        path = workshop.directory / "traffic.queries"
        asked = [f"t{number}.{DOMAIN}" for number in range(SHORT_LIVED)] * self.variants
        path.write_bytes(b"".join(framed(query) for name in asked for query in self.queries(name)))
        return Demand((path,), tcp=self.tcp, binary=True, rate=self.rate)


TRAFFIC = {
    "t plain": Traffic("plain UDP, saturated", 1.0),
    "t cookie": Traffic("with an EDNS cookie", 1.5, _with_cookie, VARIANTS),
    "t case": Traffic("random letter case", 2.0, _in_random_case, VARIANTS),
    "t tcp": Traffic("TCP, pipelined", 1.25, tcp=True),
    "t search": Traffic("a pod's search list", 1.25, _with_search_list, expected="NOERROR NXDOMAIN"),
    "t paced": Traffic("plain, 2,000 a second", 2.0, rate=2_000),
}
