"""Whether a name may open an address. Otherwise, whoever controls a name could lead into private networks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from dnsproxy.wire.addresses import Network


def name_may_open(
    address: bytes,
    private: tuple[Network, ...],
    cidrs: tuple[Network, ...] = (),
    inside: tuple[Network, ...] = (),
) -> bool:
    """Tell whether a packed address is public, in `policy.private`, or in the `cidrs` of the name's rule.

    The prefixes of the `inside` interfaces do not count as public.
    An IPv4 network also covers its addresses when they are embedded in NAT64 or IPv4-mapped ones.
    """
    if addresses.is_public(address) and not (inside and addresses.inside(address, inside)):
        return True
    permitted = private + cidrs
    return addresses.inside(address, permitted) or addresses.inside(addresses.judged(address), permitted)
