"""The rules for interfaces with pods or containers behind them, which come and go faster than we learn of it.

A sender there is *unknown* if no endpoint has its address, or if that endpoint is behind another link: the
address was reused, or forged. The kernel checks the link itself, so this holds while the daemon is down.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import ACCEPT, DROP, Chain, Hook, Lookup, Mark, Match, Rule
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import LINKED, LINKS, Key

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from dnsproxy.rules.endpoints import Endpoint, ManagedInterface

CHAIN: Final = "dnsproxy/links"
_WRONG_LINK: Final = 0x04000000  # a bit of the packet's mark
_FIRST: Final = -320  # the priority: before DNS is intercepted


def arrives(interface: ManagedInterface, *, differs: bool = False) -> Match:
    """Return the statement that matches packets from an interface."""
    return Match("iifname", f'"{interface.name}"', differs)


def _wrong_link(version: int) -> Rule:
    sender = f"{IP[version]} saddr"
    return (
        Lookup((sender,), LINKED[version]),
        Lookup((sender, "iif"), LINKS[version], differs=True),
        Mark(_WRONG_LINK, sets=True),
    )


# Only a chain of the family "bridge" sees the port by which a packet came.
BRIDGE_CHAIN: Final = Chain(
    tuple((Match("meta protocol", ip), *_wrong_link(version)) for version, ip in IP.items()),
    hook=Hook("filter", "prerouting", _FIRST),
)


def chain(interfaces: tuple[ManagedInterface, ...]) -> Chain:
    """Return the chain that finds packets from a wrong link. Their DNS must not reach the proxy either."""
    routed = ((Match("meta iifkind", '"veth"'), *_wrong_link(version)) for version in IP)
    dropped = ((Mark(_WRONG_LINK), arrives(interface), DROP) for interface in interfaces if interface.hold)
    return Chain((*routed, *dropped), hook=Hook("filter", "prerouting", _FIRST))


def before_senders(interfaces: Iterable[ManagedInterface]) -> Iterator[Rule]:
    """Yield the rules that keep a free newcomer from the policy of its address's former owner."""
    return ((Mark(_WRONG_LINK), arrives(interface), ACCEPT) for interface in interfaces if not interface.hold)


def strangers(interfaces: Iterable[ManagedInterface]) -> Iterator[Rule]:
    """Yield the rules for senders without an endpoint. A drop is silent, so the sender tries again."""
    return ((arrives(interface), DROP if interface.hold else ACCEPT) for interface in interfaces)


@lru_cache(1)
def link_sets(endpoints: tuple[Endpoint, ...]) -> Mapping[str, Mapping[Key, str]]:
    """Return the sets of the addresses that are bound to links, alone and with their links."""
    sets: dict[str, dict[Key, str]] = {name: {} for name in (*LINKED.values(), *LINKS.values())}
    for endpoint in endpoints:
        for link in endpoint.links:
            for prefix in endpoint.prefixes:
                address = prefix.network_address.packed
                sets[LINKED[prefix.version]][address, b""] = ""
                sets[LINKS[prefix.version]][address + link.to_bytes(4, sys.byteorder), b""] = ""
    return sets
