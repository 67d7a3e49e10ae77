"""Explains where DNS queries go: to other servers, around the proxy, or in a loop back to it."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from dnsproxy.errors import Problem
from dnsproxy.linux.host import link_of
from dnsproxy.rules.destinations import (
    can_keep,
    destination,
    destination_by_port,
    goes_direct,
    is_only_observed,
    is_selected,
    passes,
)
from dnsproxy.util.lazy import LazyModule
from dnsproxy.wire.addresses import DNS_PORT, from_text, to_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.config import Config
    from dnsproxy.explain.entries import homes, proposal
    from dnsproxy.explain.why import causes
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.wire.addresses import ServerAddress
else:  # The daemon needs only `notes` for its start.
    causes = LazyModule("dnsproxy.explain.why.causes")
    homes = LazyModule("dnsproxy.explain.entries.homes")
    proposal = LazyModule("dnsproxy.explain.entries.proposal")


def interception(
    force: InForce,
    endpoint: Endpoint,
    server: bytes,
    protocol: str,
    *,
    by_name: bool = False,
    was_refused: bool = False,
) -> causes.Explanation | None:
    """Return what becomes of an endpoint's queries to a server; None if the firewall leaves them alone.

    `by_name`: a name that its policy has with port 53 has led it to this server.
    `was_refused`: it has sent the server a message that is no query.
    """
    if passes(force, endpoint) or (force.is_local(server) and not is_selected(force, endpoint)):
        return None
    if goes_direct(force, endpoint, server):
        return None
    found, address = destination(force, endpoint, server, protocol), to_text(server)
    advice = f"dnsproxy why NAME -e {endpoint.key}   # is a name allowed?"
    by_port = None if found.server else destination_by_port(force, endpoint, server, protocol)
    if found.opened:  # A rule without names opens port 53 of this server.
        answer = f"{endpoint.key} may send every DNS message to {address}"
    elif was_refused and not is_only_observed(force, endpoint):
        answer = f"{endpoint.key} was refused an update, or another message that is no query, for {address}"
        return causes.Explanation(answer, _advice_to_open(force.policy, endpoint, address))
    elif found.server:  # The proxy judges the query, and forwards it to this server.
        answer = f"{endpoint.key} may ask {address} for the names that its rules allow there"
    elif by_name or by_port:
        answer = f"{endpoint.key} may ask {address} for its allowed names; those answers open no address"
    elif is_only_observed(force, endpoint) and can_keep(force, endpoint, server):
        answer = (
            f"{endpoint.key} may ask {address} while it is in audit mode; "
            "once it is enforced, the upstream servers answer in its place"
        )
    else:
        answer = f"the proxy answers what {endpoint.key} asks {address}, through the upstream servers"
    return causes.Explanation(answer, advice, fine=True)


def refused_transfer(policy: Policy, endpoint: Endpoint, zone: str) -> causes.Explanation:
    """Return the explanation for a zone transfer, which no entry for the zone's name would allow."""
    answer = f"{endpoint.key} asked for a transfer of the zone {zone}, which needs the address of its server"
    return causes.Explanation(answer, _advice_to_open(policy, endpoint, "ADDRESS"))


def _advice_to_open(policy: Policy, endpoint: Endpoint, address: str) -> str:
    remark = "then it may send that server every message, and ask it for every name"
    entry = proposal.Proposal(subject=address, is_address=True, ports=(str(DNS_PORT),), remark=remark)
    return homes.as_advice(entry, homes.home_of(endpoint), homes.policy_of(policy, endpoint))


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
        return f"{loop}. Give it an Endpoint that no policy selects" if _inside_link(config, address) else ""
    if config.firewall.host and not config.firewall.resolver_users:
        return f"{loop}. Set `upstream.servers` to its servers, or name its user in `firewall.resolver_users`"
    return ""
