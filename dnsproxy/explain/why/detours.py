"""Explains what becomes of a DNS query to another server than the proxy."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.explain.entries import homes, proposal
from dnsproxy.explain.why import causes
from dnsproxy.rules import upstream_queries
from dnsproxy.rules.destinations import (
    can_keep,
    destination,
    destination_by_port,
    goes_direct,
    is_only_observed,
    is_selected,
    passes,
)
from dnsproxy.wire.addresses import DNS_PORT, is_public, to_text

if TYPE_CHECKING:
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.snapshot import InForce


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
    exempt = _upstream_servers_in(force, endpoint)
    if exempt and not endpoint.is_wide and exempt.issuperset(endpoint.single_addresses):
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
    if exempt:
        example = to_text(min(sorted(exempt), key=len))  # an IPv4 address, if it has one
        answer += f"; only the queries of the upstream server {example} pass untouched"
    return causes.Explanation(answer, advice, fine=True)


def _upstream_servers_in(force: InForce, endpoint: Endpoint) -> set[bytes]:
    """Return the addresses of an endpoint from which an upstream server asks other servers untouched."""
    # `0.0.0.0/0` also has the servers on the internet, whose queries never come this way.
    own = (
        each for each in upstream_queries.senders(force).addresses if force.endpoints.find(each) is endpoint
    )
    inside = (each for each in own if not (is_public(each) and endpoint.includes_by_default(each)))
    return {each for each in inside if not force.is_local(each) and upstream_queries.is_exempt(force, each)}


def refused_transfer(policy: Policy, endpoint: Endpoint, zone: str) -> causes.Explanation:
    """Return the explanation for a zone transfer, which no entry for the zone's name would allow."""
    answer = f"{endpoint.key} asked for a transfer of the zone {zone}, which needs the address of its server"
    return causes.Explanation(answer, _advice_to_open(policy, endpoint, "ADDRESS"))


def _advice_to_open(policy: Policy, endpoint: Endpoint, address: str) -> str:
    remark = "then it may send that server every message, and ask it for every name"
    entry = proposal.Proposal(subject=address, is_address=True, ports=(str(DNS_PORT),), remark=remark)
    return homes.as_advice(entry, homes.home_of(endpoint), homes.policy_of(policy, endpoint))
