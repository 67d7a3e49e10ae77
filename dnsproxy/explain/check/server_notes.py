"""The notes of `check` and of a start on DNS queries that go around the proxy, or in a loop back to it."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from dnsproxy.errors import Problem
from dnsproxy.linux.host import link_of
from dnsproxy.rules.destinations import is_selected
from dnsproxy.wire.addresses import DNS_PORT, from_text, to_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.wire.addresses import ServerAddress


def notes(config: Config, force: InForce, upstreams: Iterable[ServerAddress]) -> Iterator[Problem]:
    """Yield notes on DNS loops, and on the servers that clients can ask without the proxy's filter."""
    if not config.firewall.governs:
        return
    known_servers = set(map(from_text, config.dns.servers))
    for server in upstreams:
        if message := _loop(config, force, server):
            yield config.problem(("upstream",), message)
        if server.port == DNS_PORT:
            known_servers.add(from_text(server.address))
    opened: dict[tuple[bytes, Rule], None] = {}
    for endpoint in filter(force.policy.restricts, force.endpoints.endpoints):
        resolvers = force.policy.resolvers(endpoint)
        known_servers.update(address for address, _ in resolvers.named)
        opened.update({(address, rule): None for (address, _), rule in resolvers.opened.items()})
    for address, rule in opened:
        message = f"{to_text(address)} may be asked for every name: this rule opens its port 53 without names"
        yield Problem(rule.file, rule.line, rule.column, rule.path, message)
    yield from _bypassed_routes(config, force)
    for address in sorted(known_servers):
        if link := _inside_link(config, address):
            message = (
                f"clients on {link} can ask {to_text(address)} directly, for every name: it is on their "
                "link. Let it answer this host only, or give it a network of its own"
            )
            yield config.problem(("firewall", "inside"), message)


def _bypassed_routes(config: Config, force: InForce) -> Iterator[Problem]:
    if not config.upstream.routes:
        return
    resolvers = map(force.policy.resolvers, force.endpoints.endpoints)
    for address in sorted({address for servers in resolvers for address, _ in servers.named}):
        message = (
            f"the routes do not apply to queries for {to_text(address)}, which keep that server because "
            "a policy names it. Let clients that need the routes ask the proxy's address"
        )
        yield config.problem(("upstream", "routes"), message)


def _inside_link(config: Config, address: bytes) -> str:
    link = link_of(address)
    return link if any(fnmatchcase(link, pattern) for pattern in config.firewall.inside) else ""


def _loop(config: Config, force: InForce, server: ServerAddress) -> str:
    """Return why the own queries of an upstream server come back to the proxy, or ""."""
    address = from_text(server.address)
    endpoint = force.endpoints.find(address)
    if endpoint is not None and not is_selected(force, endpoint):
        return ""
    loop = f"a DNS loop, if {server} asks other servers: its queries come back to the proxy"
    if not force.is_local(address):  # Another machine's queries are intercepted only on an inside link.
        return f"{loop}. {_way_to_exempt(force, server, endpoint)}" if _inside_link(config, address) else ""
    if config.firewall.host and not config.firewall.resolver_users:
        return f"{loop}. Set `upstream.servers` to its servers, or name its user in `firewall.resolver_users`"
    return ""


def _way_to_exempt(force: InForce, server: ServerAddress, endpoint: Endpoint | None) -> str:
    """Return what lets the queries of a machine on an inside link pass the proxy."""
    statements = () if endpoint is None else force.policy.selecting(endpoint)
    # A short file applies to each machine that it lists, so an Endpoint alone would change nothing.
    short_files = sorted({statement.place.file for statement in statements if statement.clients})
    if not short_files:
        return "Give it an Endpoint that no policy selects"
    return (
        f"It must belong to an Endpoint that no policy selects. So in {' and '.join(short_files)}, "
        f"list only addresses and networks that leave {server.address} out"
    )
