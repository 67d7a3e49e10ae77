"""Finds the upstream servers on the inside links whose own queries a policy sends back to them.

Such a policy holds (rules/upstream_queries.py), and then no name resolves. flaws.py says what becomes of it.
"""

from __future__ import annotations

from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import host, routes, rtnetlink
from dnsproxy.rules import destinations, upstream_queries
from dnsproxy.rules.snapshot import DnsSettings, InForce, ServerMachine
from dnsproxy.wire.addresses import from_text, to_text

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from dnsproxy.config import Config
    from dnsproxy.errors import Problem
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement

_OPENING: Final = (
    "If it only forwards, you can allow it port 53 of ALL the servers that it asks, by their addresses in "
    "both IP versions. A recursive server needs a policy that does not limit its names"
)


def inside_link(config: Config, address: bytes) -> str:
    """Return the interface of `firewall.inside` on whose link a packed address is, or ""."""
    if not config.firewall.inside:
        return ""
    link = host.link_of(address)
    is_inside = any(fnmatchcase(link, pattern) for pattern in config.firewall.inside)
    return link if is_inside else ""


def servers_at_risk(config: Config, servers: Collection[bytes]) -> list[bytes]:
    """Return those of the upstream servers whose queries pass this host, and could be sent back to them."""
    # The server of a route gets only the names of its own domains, and not the others that it asks for.
    of_routes = chain.from_iterable(config.upstream.routes.values())
    routed = {from_text(server.address) for server in of_routes}
    only_routed = routed.difference(from_text(server.address) for server in config.upstream.servers)
    inside = {server for server in servers if server not in only_routed and inside_link(config, server)}
    if not inside:
        return []
    # If the uplink is on an inside link too, its router reaches the internet without this host.
    uplinks = (
        route.gateway for route in routes.inside_routes(config.firewall.inside) if not route.network.prefixlen
    )
    return sorted(inside.difference(uplinks))


def errors(
    config: Config, table: EndpointTable, policy: Policy, at_risk: Collection[bytes]
) -> dict[bytes, Problem]:
    """Return an error for each of the `servers_at_risk` that is in a loop."""
    if not at_risk:
        return {}
    listed = frozenset(map(from_text, config.dns.servers))
    dns = DnsSettings(servers=listed, any_server=config.dns.any_server, upstreams=frozenset(at_risk))
    macs = _macs_of(at_risk)
    machines = {server: ServerMachine(mac, frozenset()) for server, mac in macs.items()}
    force = InForce(policy, table.on_host(table.host_addresses, macs), dns=dns, server_machines=machines)
    found = {}
    for server in at_risk:
        endpoint = force.endpoints.find(server)
        if endpoint and _loops(force, endpoint, server):
            found[server] = config.problem(("upstream",), _message(force, endpoint, to_text(server)))
    return found


def _macs_of(servers: Collection[bytes]) -> dict[bytes, bytes]:
    with suppress(OSError):  # The servers are then known by their addresses alone.
        return {
            entry.address: entry.mac
            for entry in rtnetlink.neighbours()
            if entry.mac and entry.address in servers
        }
    return {}


def _loops(force: InForce, endpoint: Endpoint, server: bytes) -> bool:
    """Tell whether the proxy sends a server's queries to the upstream servers, wherever they were meant."""
    if endpoint.choice and not endpoint.choice.was_seen:  # It has the restrictions of every link so far.
        return False
    if upstream_queries.is_exempt(force, server) or destinations.may_keep_any_server(force, endpoint):
        return False
    return destinations.named_servers(force, endpoint) <= {server}


def _message(force: InForce, endpoint: Endpoint, server: str) -> str:
    selection = force.policy.selection(endpoint)
    loop = f"a DNS loop: the queries of the upstream server {server} come back to it"
    if not selection.is_enforced:
        files = _files_of(upstream_queries.refusing_to_macs(force, endpoint))
        return (
            f"{loop}, because it is restricted by its MAC address in {files}. "
            "Give it an Endpoint with both its MAC address and its IP address"
        )
    enforcing = [each for each in selection.deciding if each.enforces]
    if files := _files_of(enforcing):
        return (
            f"{loop}, because its names are limited in {files}. Leave it out there; in place of its network, "
            f"list ranges around it. {_OPENING}"
        )
    return f"{loop}, because `policy.enforcement` is `always`. {_OPENING}"


def _files_of(statements: Iterable[Statement]) -> str:
    return " and ".join(sorted({statement.place.file for statement in statements}))
