"""Which endpoints the key `clients` of a policy in short form selects."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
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
        return any(map(self.cover, (*endpoint.prefixes, *endpoint.macs)))

    def cover(self, client: Client) -> bool:
        """Tell whether a client is listed, or inside a listed network."""
        if isinstance(client, bytes):
            return client in self._as_set
        lengths = (length for length in self._prefix_lengths if length <= client.prefixlen)
        return any(client.supernet(new_prefix=length) in self._as_set for length in lengths)

    @cached_property
    def _as_set(self) -> frozenset[Client]:
        return frozenset(self.listed)

    @cached_property
    def _prefix_lengths(self) -> set[int]:
        return {client.prefixlen for client in self.listed if not isinstance(client, bytes)}
