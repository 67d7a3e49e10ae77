"""An audit for a limited time (`dnsproxy audit`), of an endpoint whose policy is enforced.

The policy stays as it is, with its denials. Only what no rule is about passes instead of being refused, and
only to the addresses that a grant could open.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.peers import Peers
from dnsproxy.wire.addresses import NON_PUBLIC, with_nat64

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.wire.addresses import Network

_IPV4: Final = IPv4Network("0.0.0.0/0")
_IPV6: Final = IPv6Network("::/0")


@lru_cache(1)
def reachable(private: tuple[Network, ...], inside: tuple[Network, ...] = ()) -> Peers:
    """Return the public addresses that are not `inside`, and those of `policy.private`, also behind NAT64."""
    networks: list[tuple[Network, tuple[Network, ...]]] = [
        (_IPV4, NON_PUBLIC),
        (_IPV6, (*NON_PUBLIC, *inside)),
    ]
    networks += [(network, _behind_nat64(NON_PUBLIC)) for network in _behind_nat64([_IPV4])]
    networks += [(network, ()) for network in (*private, *_behind_nat64(private))]
    return Peers(networks=tuple(networks))


def _behind_nat64(networks: Sequence[Network]) -> tuple[Network, ...]:
    translated = []
    for network in networks:
        if network.version == 4:
            _, address = with_nat64(network.network_address.packed)
            translated.append(IPv6Network((address, 96 + network.prefixlen)))
    return tuple(translated)
