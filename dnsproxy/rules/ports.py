"""The ports that a name opens. They stay ranges, because a policy can cover millions of single ports."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple, TypeAlias, TypeVar

from dnsproxy.util import spans

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

Port: TypeAlias = tuple[int, int]  # protocol, and port or ICMP type
_T = TypeVar("_T")

_FEW = 16  # ports that take no more room one by one

PROTOCOLS = {"TCP": 6, "UDP": 17, "SCTP": 132}  # IANA protocol numbers
MAX_RANGE = 256  # ports of one range for names, since each takes an element of a set
PING = "ping"  # An entry has this word in the place of a port.


class PortRange(NamedTuple):
    """Ports `first` to `last` (both included) of one IANA protocol; for ICMP, types."""

    protocol: int
    first: int
    last: int

    @property
    def is_whole(self) -> bool:
        """Whether this is every packet of the protocol."""
        return (self.first, self.last) == (0, 65535)

    def has(self, protocol: int, port: int) -> bool:
        """Tell whether a port is in the range."""
        return protocol == self.protocol and self.first <= port <= self.last


EVERY_PORT = tuple(PortRange(number, 0, 65535) for number in PROTOCOLS.values())
# What `dnsproxy/check-names` takes from a name. It gives TCP back with a check. QUIC stays closed.
WEB_PORTS = frozenset((PROTOCOLS[protocol], port) for protocol in ("TCP", "UDP") for port in (80, 443))


class Check(Enum):
    """Where a connection shows the name of its server: in the TLS handshake, or in each HTTP request."""

    TLS = "TLS"
    HTTP = "HTTP"


class _PortRanges(AbstractSet[Port]):
    """A set of (protocol, port) that stores ranges. It equals the frozenset with the same members."""

    __slots__ = ("ranges",)

    def __init__(self, ranges: Iterable[PortRange]) -> None:
        self.ranges = tuple(
            PortRange(protocol, *span) for protocol, ports in by_protocol(ranges).items() for span in ports
        )

    def __contains__(self, port: object) -> bool:
        return isinstance(port, tuple) and any(ports.has(*port) for ports in self.ranges)

    def __iter__(self) -> Iterator[Port]:
        for protocol, first, last in self.ranges:
            for port in range(first, last + 1):
                yield protocol, port

    def __len__(self) -> int:
        return sum(last - first + 1 for _, first, last in self.ranges)

    def __hash__(self) -> int:
        return hash(frozenset(self))

    @classmethod
    def _from_iterable(cls, members: Iterable[_T]) -> frozenset[_T]:
        """Make the results of set operators."""
        return frozenset(members)


def by_protocol(ranges: Iterable[PortRange]) -> dict[int, spans.Spans]:
    """Return the ports of each protocol."""
    ports: dict[int, list[spans.Span]] = {}
    for protocol, first, last in ranges:
        ports.setdefault(protocol, []).append((first, last))
    return {protocol: spans.union(listed) for protocol, listed in ports.items()}


@lru_cache(1024)
def port_set(ranges: tuple[PortRange, ...]) -> AbstractSet[Port]:
    """Return the ports of some ranges. Rules with the same ports share the object."""
    ports = _PortRanges(ranges)
    return frozenset(ports) if len(ports) <= _FEW else ports


def ranges_of(ports: AbstractSet[Port]) -> tuple[PortRange, ...]:
    """Return ranges that cover exactly these ports."""
    if isinstance(ports, _PortRanges):
        return ports.ranges
    return tuple(PortRange(protocol, port, port) for protocol, port in ports)


def all_ports(port_sets: Iterable[AbstractSet[Port]]) -> AbstractSet[Port]:
    """Return the union of some sets of ports, without expanding their ranges."""
    distinct = {id(ports): ports for ports in port_sets}
    return _PortRanges(port_range for ports in distinct.values() for port_range in ranges_of(ports))


def without(ports: AbstractSet[Port], closed: Mapping[int, spans.Spans]) -> AbstractSet[Port]:
    """Return the ports that are not among the `closed` ones of their protocol."""
    remaining = (
        PortRange(protocol, *span)
        for protocol, own in by_protocol(ranges_of(ports)).items()
        for span in spans.subtract(own, closed.get(protocol, ()))
    )
    return port_set(tuple(remaining))
