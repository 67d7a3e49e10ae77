"""Notes for `check` and the log: the ways of DNS around the proxy, and those that lead back to it."""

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
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.wire.addresses import ServerAddress


def notes(config: Config, force: InForce, upstreams: Iterable[ServerAddress]) -> Iterator[Problem]:
    """Yield the notes for these settings and rules on this host."""
    if not config.firewall.governs:
        return
    known = set(map(from_text, config.dns.servers))
    for server in upstreams:
        if message := _loop(config, force, server):
            yield config.problem(("upstream",), message)
        if server.port == DNS_PORT:
            known.add(from_text(server.address))
    opened: dict[tuple[bytes, Rule], None] = {}
    for endpoint in filter(force.policy.restricts, force.endpoints.endpoints):
        resolvers = force.policy.resolvers(endpoint)
        known.update(address for address, _ in resolvers.named)
        opened.update({(address, rule): None for (address, _), rule in resolvers.opened.items()})
    for address, rule in opened:
        message = f"{to_text(address)} may be asked for every name: this rule opens its port 53 without names"
        yield Problem(rule.file, rule.line, rule.column, rule.path, message)
    for address in sorted(known):
        if link := _inside_link(config, address):
            message = (
                f"clients on {link} can ask {to_text(address)} directly, for every name: it is on their "
                "link. Let it answer this host only, or give it a network of its own"
            )
            yield config.problem(("firewall", "inside"), message)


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
    if not force.is_local(address):
        return f"{loop}. Give it an Endpoint that no policy selects" if _inside_link(config, address) else ""
    if config.firewall.host and not config.firewall.resolver_users:
        return f"{loop}. Set `upstream.servers` to its servers, or name its user in `firewall.resolver_users`"
    return ""
