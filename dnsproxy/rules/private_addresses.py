"""Whether a name may open an address. Otherwise, whoever controls a name could lead into private networks."""

from __future__ import annotations

from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.listed import ListPattern
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.wire.addresses import Network

_LOCAL_ZONES: Final = (".home.arpa.", ".internal.", ".lan.")
# Where a machine of a local network can be. That includes 2000::/3, because the public prefix of an inside
# interface counts as private. Loopback and link-local addresses are left out on purpose.
LOCAL_NETWORKS: Final = tuple(
    ip_network(text)
    for text in (
        "10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.0.2.0/24", "192.168.0.0/16", "198.18.0.0/15",
        "198.51.100.0/24", "203.0.113.0/24", "2000::/3", "fc00::/7",
    )
)  # fmt: skip
# Cloud metadata that is not link-local: AWS, Google, Azure, Alibaba, Oracle.
METADATA: Final = (
    "fd00:ec2::/32",
    "fd20:ce::254",
    "168.63.129.16",
    "100.100.100.200",
    "192.0.0.192",
    "fd00:c1::a9fe:a9fe",
)
_METADATA_NETWORKS: Final = tuple(map(ip_network, METADATA))


def default_cidrs(pattern: Pattern) -> tuple[Network, ...]:
    """Return the `cidrs` of an entry without that key: none, unless no stranger can own its names."""
    if isinstance(pattern, ListPattern):  # A list may come from a stranger.
        return ()
    is_single_label = pattern.text.count(".") == 1 and "*" not in pattern.text  # as in `db.`
    return LOCAL_NETWORKS if is_single_label or pattern.text.endswith(_LOCAL_ZONES) else ()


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
    # A cloud has local names for its metadata, which `**.internal` must not open. Only written ranges do.
    if cidrs is LOCAL_NETWORKS and addresses.inside(addresses.judged(address), _METADATA_NETWORKS):
        cidrs = ()
    permitted = private + cidrs
    return addresses.inside(address, permitted) or addresses.inside(addresses.judged(address), permitted)
