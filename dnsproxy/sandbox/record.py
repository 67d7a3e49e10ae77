"""All that a command has asked for and connected to, from the proxy, the firewall and the relay."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from enum import Enum
from socket import IPPROTO_UDP
from typing import TYPE_CHECKING, Any, NamedTuple

from dnsproxy.proxy.events import ConnectionEvent, RequestEvent, ResponseEvent
from dnsproxy.wire.message import NXDOMAIN

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.rules.policy import Verdict

ENTRIES = 10_000  # of each kind: names, addresses, connections
_NAMES = 16  # the last ones of an address
UNKNOWN_ADDRESS = b""  # of a name that only a company's proxy can resolve
HTTPS = 443


class Refusal(Enum):
    """Why a connection was refused."""

    POLICY = "policy"
    TLS_NAME = "tls-name"
    NO_TLS_NAME = "no-tls-name"
    HTTP_HOST = "http-host"
    NO_HTTP_HOST = "no-http-host"
    QUIC = "quic"
    UNRESOLVED = "unresolved"


WRONG_NAMES = (Refusal.TLS_NAME, Refusal.HTTP_HOST)


class Connection(NamedTuple):
    """A packed address, an IANA protocol and a port, with the TLS name or else the names that led there."""

    address: bytes
    protocol: int
    port: int
    names: tuple[bytes, ...]
    refusal: Refusal | None
    checked: bool = False  # a rule asks for the name, so that --no-tls-check does not help

    @property
    def may_be_quic(self) -> bool:
        """Whether it has the protocol and the port of HTTP/3."""
        return (self.protocol, self.port) == (IPPROTO_UDP, HTTPS)


@dataclass(slots=True)
class Lookup:
    """The queries for one name."""

    verdict: Verdict
    queries: int = 0
    exists: bool = False
    over_budget: bool = False  # the DNS budget has refused one of them

    @property
    def refused(self) -> bool:
        """Whether the policy has refused the last query, or the budget any."""
        return self.over_budget or not (self.verdict.allowed or self.verdict.audited)


def host_of_service(name: bytes) -> bytes | None:
    """Return `example.com` for a name such as `_http._tcp.example.com`, and None for an ordinary name."""
    host = name
    while host[0] and host[1:2] == b"_":
        host = host[1 + host[0] :]
    return None if host == name else host


class Record:
    """Takes the daemon's events. `truncated` tells that a limit has left something out.

    The functions in `on_refusal` are called with each refused name and connection that is recorded.
    """

    def __init__(self, limit: int = ENTRIES) -> None:
        self.lookups: dict[bytes, Lookup] = {}
        self.connections: Counter[Connection] = Counter()
        self.truncated = False
        self.on_refusal: list[Callable[[bytes | Connection], None]] = []
        self.host_names: dict[bytes, bytes] = {}  # the first name of each address in /etc/hosts
        self._names: dict[bytes, tuple[bytes, ...]] = {}  # by address
        self._limit = limit

    def append(self, event: tuple[Any, ...], /) -> None:
        """Take one event."""
        match event:
            case RequestEvent(name=bytes(name), verdict=verdict) if verdict and self._fits(
                self.lookups, name
            ):
                lookup = self.lookups.setdefault(name, Lookup(verdict))
                lookup.verdict = verdict
                lookup.queries += 1
                if lookup.refused:
                    self._tell(name)
            case ResponseEvent(name=bytes(name), cause="budget") if name in self.lookups:
                if not self.lookups[name].over_budget:  # else the request has told of it
                    self.lookups[name].over_budget = True
                    self._tell(name)
            case ResponseEvent(name=bytes(name)) if name in self.lookups:
                self.lookups[name].exists |= event.rcode != NXDOMAIN
                for address in event.addresses:
                    known = self._names.get(address, ())
                    if name not in known and self._fits(self._names, address):
                        self._names[address] = (*known, name)[-_NAMES:]
            case ConnectionEvent(audited=False):
                self.add(event.target, event.protocol, event.port, Refusal.POLICY)

    def add(
        self,
        address: bytes,
        protocol: int,
        port: int,
        refusal: Refusal | None = None,
        names: tuple[bytes, ...] | None = None,
        *,
        checked: bool = False,
    ) -> None:
        """Count a connection, by default under the names of its address."""
        connection = Connection(
            address, protocol, port, self.names(address) if names is None else names, refusal, checked
        )
        if self._fits(self.connections, connection):
            self.connections[connection] += 1
            if refusal is not None:
                self._tell(connection)

    def _tell(self, refused: bytes | Connection) -> None:
        for listener in self.on_refusal:
            listener(refused)

    def names(self, address: bytes) -> tuple[bytes, ...]:
        """Return the names whose answers had an address, the newest last; or else its name in /etc/hosts."""
        if address not in self._names and address in self.host_names:
            return (self.host_names[address],)
        return self._names.get(address, ())

    def _fits(self, entries: dict[Any, Any], key: object) -> bool:
        fits = len(entries) < self._limit or key in entries
        self.truncated |= not fits
        return fits
