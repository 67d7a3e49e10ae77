"""The table that holds DNS queries back during a boot, until the daemon answers them.

The network may be up before the daemon. A program that resolved a name in between would keep an address that
the daemon has never seen, and be cut off when the rules arrive. So the queries of endpoints that a policy
selects get lost for that time, and their resolvers repeat them.

The queries go to a queue that nobody reads. With `drop`, the kernel would report an error to a program of
this host, and its lookup would fail at once. The hooks come before conntrack: a tracked query would keep its
repetitions from being redirected to the proxy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import ACCEPT, Chain, Hook, Lookup, Match, Verdict
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import CLIENTS, MACS, MAPS, disjoint, owned
from dnsproxy.firewall.ruleset import Firewall
from dnsproxy.wire.addresses import DNS_PORT, RESOLVED_STUBS, to_text

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from dnsproxy.firewall.chains import Queue, Rule
    from dnsproxy.firewall.elements import TableId
    from dnsproxy.firewall.maps import Key
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy

UNREAD_QUEUE: Final = 5299  # below those of the name checks
_BEFORE_CONNTRACK: Final = -350
_HELD, _FREE = "dnsproxy/held", "dnsproxy/free"


def table_beside(table: TableId) -> TableId:
    """Return the table that holds queries for the daemon that keeps `table`."""
    return "inet", f"{table[1]}-hold"


def is_selected(policy: Policy, endpoint: Endpoint) -> bool:
    """Tell whether an endpoint's lookups matter: it is restricted, or audited for a later policy."""
    selection = policy.selection(endpoint)
    return selection.restricted or selection.audited or bool(selection.statements)


def wanted(
    table: TableId,
    queue: Queue,
    *,
    inside: Sequence[str],
    clients: Collection[Endpoint],
    held: Collection[Endpoint],
    host: bool,
    resolver_users: Iterable[int],
) -> Firewall:
    """Return the firewall that loses the queries of the `held` among the `clients`, and those of the host."""
    to_dns = [(Match(f"{protocol} dport", str(DNS_PORT)), queue) for protocol in ("udp", "tcp")]
    by_sender: tuple[Rule, ...] = (
        (Lookup(("ether saddr",), MACS, verdicts=True),),
        *((Lookup((f"{ip} saddr",), CLIENTS[version], verdicts=True),) for version, ip in IP.items()),
    )
    from_inside = [(Match("iifname", f'"{name}"'), Verdict("goto", "dnsproxy/clients")) for name in inside]
    chains = {
        _HELD: Chain(tuple(to_dns)),
        _FREE: Chain(((ACCEPT,),)),
        "dnsproxy/clients": Chain(by_sender),
        "dnsproxy/prerouting": Chain(
            tuple(from_inside), hook=Hook("filter", "prerouting", _BEFORE_CONNTRACK)
        ),
    }
    if host:
        # The daemon does not redirect these either. It sees what systemd-resolved asks in turn.
        to_resolved = [(Match("ip daddr", to_text(stub)), ACCEPT) for stub in RESOLVED_STUBS]
        from_resolvers = [(Match("meta skuid", str(user)), ACCEPT) for user in resolver_users]
        output = (*to_resolved, *from_resolvers, (Verdict("goto", _HELD),))
        chains["dnsproxy/output"] = Chain(output, hook=Hook("filter", "output", _BEFORE_CONNTRACK))
    return Firewall(table_beside(table), chains, _sender_maps(clients, held))


def _sender_maps(clients: Collection[Endpoint], held: Collection[Endpoint]) -> dict[str, dict[Key, str]]:
    """Lead each address to the chain for its endpoint. A free device may lie within a held network."""
    chains = {client: _HELD if client in held else _FREE for client in clients}
    maps: dict[str, dict[Key, str]] = {name: {} for name in MAPS}
    maps[MACS] = {(mac, b""): chain for client, chain in chains.items() for mac in client.macs}
    for version, name in CLIENTS.items():
        maps[name] = disjoint(
            owned(prefix, chain)
            for client, chain in chains.items()
            for prefix in client.prefixes
            if prefix.version == version
        )
    return maps
