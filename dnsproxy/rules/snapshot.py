"""The rules that are in force: one frozen value, replaced as a whole."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dnsproxy.wire.addresses import is_own, is_public, judged

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.wire.addresses import Network


@dataclass(frozen=True, slots=True)
class InForce:
    """Policy, endpoints, and how a denial looks.

    `deny` is `nxdomain` or `refused`, `deny_ttl` in seconds. `private` are the non-public networks whose
    addresses every name may have; with `strip`, addresses that a name may not have leave the answers.
    """

    policy: Policy
    endpoints: EndpointTable
    deny: str = "nxdomain"
    deny_ttl: int = 5
    strip: bool = False
    private: tuple[Network, ...] = ()
    dns_servers: frozenset[bytes] = frozenset()  # of the cluster or the container engine

    def leads_back(self, address: bytes) -> bool:
        """Tell whether an address leads to the client itself, to its link, or into this host from inside.

        With such an address, a public name would make a browser talk to services that trust their neighbours.
        The public address of this host passes, because a DynDNS name of this network has it.
        """
        if is_public(address):
            return False
        return is_own(address) or self.endpoints.find(judged(address)) is self.endpoints.host

    def with_host_addresses(self, local: Iterable[bytes]) -> InForce:
        """Return the same rules for a host that has the packed addresses `local`."""
        return replace(self, endpoints=self.endpoints.with_host_addresses(local))
