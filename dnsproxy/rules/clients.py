"""Which endpoints the key `clients` of a policy in short form selects."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.wire.addresses import Network

Client: TypeAlias = "Network | bytes"  # a network, or a packed MAC address


@dataclass(frozen=True)
class Clients:
    """The value of `clients`. `listed` has all of them but this host."""

    has_host: bool
    listed: tuple[Client, ...]

    def select(self, endpoint: Endpoint) -> bool:
        """Tell whether an endpoint is listed, or has an address inside a listed network."""
        if endpoint.is_host:
            return self.has_host
        if endpoint.is_local:  # The addresses of units and users are only internal.
            return False
        return not self._as_set.isdisjoint(enclosing(endpoint.clients, self._lengths))

    @cached_property
    def _as_set(self) -> frozenset[Client]:
        return frozenset(self.listed)

    @cached_property
    def _lengths(self) -> list[int]:
        return prefix_lengths(self.listed)


def prefix_lengths(clients: Iterable[Client]) -> list[int]:
    """Return the prefix lengths of the networks among some clients, the longest first."""
    return sorted({client.prefixlen for client in clients if not isinstance(client, bytes)}, reverse=True)


def enclosing(clients: Iterable[Client], lengths: Sequence[int]) -> Iterator[Client]:
    """Yield each client, and then the wider networks around it that have one of some `prefix_lengths`."""
    for client in clients:
        yield client
        if not isinstance(client, bytes):
            yield from (client.supernet(new_prefix=length) for length in lengths if length < client.prefixlen)
