"""The rules that bring queries to the proxy without NAT, for `firewall.transparent`.

Conntrack and the other tables then see the flow that the client meant, also behind another program's DNAT.
A Kubernetes NetworkPolicy finds the DNS pod that it allows, and kube-proxy finds nothing stale to delete.

    prerouting, last    the destination becomes an address of this host, so the route leads here
    input, first        the destination is the server again
    input, last         the port becomes one of ours, where a transparent socket takes the query (disguise.py)
    output, first       the reply, which has the server's address already, gets port 53

As with NAT, the number of a query's zone is its final port (intercept.py). Queries for an address of this
host still go by NAT. So do those for a server whose DNAT changes the port, since the reply could not be given
that port. The first such query is lost, and puts the server into a set.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.arrivals import ARRIVAL
from dnsproxy.firewall.chains import ACCEPT, DROP, Chain, Hook, Lookup, Match, Rewrite, Update, Verdict, Zone
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import NAT_SERVERS
from dnsproxy.wire.addresses import DNS_PORT, to_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from dnsproxy.firewall.chains import Rule
    from dnsproxy.firewall.settings import Settings
    from dnsproxy.rules.snapshot import InForce

_FIRST, _AFTER_OUR_FILTER, _LAST = -400, -159, 100_000  # priorities
_ORIGINAL: Final = Match("ct direction", "original")


def own_addresses(force: InForce, settings: Settings) -> dict[int, str]:
    """Return an address of this host for each IP version that has one. It only serves to find the route."""
    if not (settings.transparent_ports and settings.rewrites):
        return {}
    # A node's own addresses come first, because they stay while those of Services and pods come and go.
    stable = (address for interface in settings.managed for address in interface.via)
    found: dict[int, str] = {}
    for address in map(ip_address, (*stable, *map(to_text, sorted(force.endpoints.host_addresses)))):
        if not (address.is_loopback or address.is_link_local):
            found.setdefault(address.version, str(address))
    return found


def choosing(addresses: Mapping[int, str], port: int, nat_only: Iterable[str] = ()) -> Iterator[Rule]:
    """Yield the rules that put a client's query into the zone of a transparent port, unless it needs NAT."""
    for version in addresses:
        server, by_nat = (f"{IP[version]} daddr",), NAT_SERVERS[version]
        # Each query renews the timeout of such a server.
        yield Lookup(server, by_nat), Update(by_nat, server)
        yield (
            Match("iif", "0", differs=True),  # not from this host
            *(Match("iifname", f'"{name}"', differs=True) for name in nat_only),
            Match("meta pkttype", "host"),
            Lookup(server, by_nat, differs=True),
            Match("fib daddr type", "local", differs=True),
            Zone(port),
            ACCEPT,
        )


def chains(addresses: Mapping[int, str], settings: Settings) -> dict[str, Chain]:
    """Return the chains that take the chosen queries to the proxy, and its replies back."""
    if not (settings.transparent_ports and settings.rewrites):
        return {}
    ours = [(Match("ct original zone", str(port)), _ORIGINAL) for port in settings.transparent_ports]
    # If another program's DNAT has changed the port, the server is noted for NAT, and the query is dropped.
    other_port = (
        (Match(f"{protocol} dport", str(DNS_PORT), differs=True), Verdict("goto", "dnsproxy/other-port"))
        for protocol in ("udp", "tcp")
    )
    to_host = ((Rewrite(f"{IP[version]} daddr", address),) for version, address in addresses.items())
    remembering = (
        (Match("meta nfproto", f"ipv{version}"), Update(NAT_SERVERS[version], (f"ct original {ip} daddr",)))
        for version, ip in IP.items()
    )
    # A query that we drop ourselves must not count as one that another firewall has dropped.
    not_lost = Match("ct state", "new"), Verdict("jump", ARRIVAL)
    # An ICMP error belongs to the same connection, and has to stay as it is.
    is_query: list[Rule] = [
        (*rule, Match("meta l4proto", protocol)) for rule in ours for protocol in ("udp", "tcp")
    ]
    # Conntrack still has the server's address, as the source of the reply that it expects.
    to_server = ((Rewrite(f"{ip} daddr", f"ct reply {ip} saddr"),) for ip in IP.values())
    replies = (
        (Match(field, str(port)), Rewrite(field, str(DNS_PORT)))
        for port in settings.transparent_ports
        for field in ("udp sport", "tcp sport")
    )
    return {
        "dnsproxy/divert": _hook_chain(is_query, Verdict("goto", "dnsproxy/to-host"), "prerouting", _LAST),
        "dnsproxy/to-host": Chain((*other_port, *to_host)),
        "dnsproxy/other-port": Chain((*remembering, not_lost, (DROP,))),
        "dnsproxy/undivert": _hook_chain(
            is_query, Verdict("goto", "dnsproxy/to-server"), "input", _AFTER_OUR_FILTER
        ),
        "dnsproxy/to-server": Chain(tuple(to_server)),
        # If this host has just lost the address, the query must not travel on.
        "dnsproxy/diverted": _hook_chain(is_query, DROP, "forward", _FIRST),
        "dnsproxy/replies": Chain(tuple(replies), hook=Hook("filter", "output", _FIRST)),
    }


def _hook_chain(conditions: list[Rule], verdict: Verdict, place: str, priority: int) -> Chain:
    return Chain(tuple((*rule, verdict) for rule in conditions), hook=Hook("filter", place, priority))
