"""The notes of `check` and of a start on DNS queries that go around the proxy, or in a loop back to it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.errors import Problem
from dnsproxy.rules.destinations import is_selected
from dnsproxy.sources.upstream_loops import inside_link
from dnsproxy.wire.addresses import DNS_PORT, from_text, to_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.config import Config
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
        if link := inside_link(config, address):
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


def _loop(config: Config, force: InForce, server: ServerAddress) -> str:
    """Return why the queries of an upstream server on this host come back to the proxy, or "".

    For a server on another machine, that is an error (sources/upstream_loops.py).
    """
    is_judged = config.firewall.host and is_selected(force, force.endpoints.host)
    if not (is_judged and force.is_local(from_text(server.address))) or config.firewall.resolver_users:
        return ""
    return (
        f"a DNS loop, if {server} asks other servers: its queries come back to the proxy. "
        "Set `upstream.servers` to its servers, or name its user in `firewall.resolver_users`"
    )
