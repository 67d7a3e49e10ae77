"""Outside addresses that a node translates to itself, as the helpers for a cloud's credentials do.

Cilium judges such a connection before the translation. Our rules for networks leave out the nodes, so they
miss it. This module adds rules for it: every denial counts, but only a single address allows it.

The address of a load balancer is left out, because Cilium judges a Service by its backend.
"""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.peers import Peers

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.groups import Group
    from dnsproxy.rules.peers import Access
    from dnsproxy.rules.statements import Statement

_WORLD: Final = {"world": ("0.0.0.0/0", "::/0"), "world-ipv4": ("0.0.0.0/0",), "world-ipv6": ("::/0",)}


def follow_to_node(statement: Statement, load_balancers: Group) -> None:
    """Add the rules for translated connections to a statement of a Cilium policy."""
    statement.opened += list(_single_addresses(statement.opened, load_balancers))
    statement.checked += list(_single_addresses(statement.checked, load_balancers))
    statement.denials += list(_outside_addresses(statement.denials, load_balancers))


def _single_addresses(accesses: Iterable[Access], load_balancers: Group) -> Iterator[Access]:
    for access in accesses:
        singles = []
        for network, exceptions in access.peers.networks:
            if network.prefixlen == network.max_prefixlen:
                singles.append((network, exceptions))
        if singles:
            left_out = *access.peers.cluster, load_balancers
            peers = Peers(networks=tuple(singles), cluster=left_out, to_host=True)
            yield replace(access, peers=peers)


def _outside_addresses(accesses: Iterable[Access], load_balancers: Group) -> Iterator[Access]:
    for access in accesses:
        networks = list(access.peers.networks)
        for entity in access.peers.entities:
            networks += [(ip_network(text), ()) for text in _WORLD.get(entity, ())]
        groups = tuple(group for group in access.peers.groups if group.external)
        if networks or groups:
            left_out = *access.peers.cluster, load_balancers
            peers = Peers(networks=tuple(networks), groups=groups, cluster=left_out, to_host=True)
            yield replace(access, peers=peers)
