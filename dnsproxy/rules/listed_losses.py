"""Finds the restrictions that a client would lose by being listed in a policy in short form."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import cache
from itertools import islice, product
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from dnsproxy.rules.clients import enclosing, prefix_lengths
from dnsproxy.rules.endpoints import CLIENT_LABEL, built_in_host
from dnsproxy.rules.listed_endpoints import as_text, first_owners
from dnsproxy.rules.selection import Outline, StatementFinder
from dnsproxy.rules.statements import labels_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.errors import Problem
    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement

_LONG_FORM: Final = """\
{name} would lose the restrictions of {place}, if it is now a part of {former}.
If that policy has `clients`, list it there too. Otherwise give it an Endpoint with labels that both
policies select, and write this policy in long form:
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec: {spec}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: {name}}}
spec:
  endpointSelector: {{matchLabels: {{app: {name}}}}}
  allow: []   # and the other keys of this file"""


def lost_restrictions(
    added: Mapping[Endpoint, Statement], endpoints: Sequence[Endpoint], stated: Iterable[Statement]
) -> list[Problem]:
    """Return the first error of an added endpoint that lacks a restriction of its clients' former one."""
    restricting = {each: Outline.of(each) for each in stated if each.refuses or each.query_limits}
    restrictions_of = cache(StatementFinder(restricting, built_in_host()).selecting)
    owners = first_owners([endpoint for endpoint in endpoints if not endpoint.is_local])
    lengths = prefix_lengths(owners)

    @cache
    def needed(formers: frozenset[Endpoint], *, is_enforced: bool) -> dict[Statement, Endpoint]:
        # Allowed names only add up, so a list of them is no loss while another one is enforced.
        return {
            statement: former
            for former in sorted(formers, key=attrgetter("key"))
            for statement in restrictions_of(former)
            if statement.denials or statement.denied_names or statement.query_limits or not is_enforced
        }

    by_address = frozenset(endpoint for endpoint in owners.values() if endpoint.prefixes)
    for endpoint, listing in added.items():
        # The files do not tell which address a machine has, so it may come from any endpoint with one.
        formers = by_address if endpoint.macs else frozenset(_owners_around(endpoint, owners, lengths))
        kept = restrictions_of(endpoint)
        for statement, former in needed(formers, is_enforced=any(each.enforces for each in kept)).items():
            if statement not in kept:
                return [replace(listing.place, message=_advice(endpoint, statement, former))]
    return []


def lost_by_edit(before: EndpointTable, after: EndpointTable, policy: Policy) -> list[Problem]:
    """Return the errors that the new files do not show by themselves. `policy` is the new one."""
    return _lost_by_new_machines(before, after, policy) or list(_lost_by_parting(before, after, policy))


def _lost_by_new_machines(before: EndpointTable, after: EndpointTable, policy: Policy) -> list[Problem]:
    """Return an error if a newly listed MAC address may take its machine out of an endpoint of the API."""
    known_macs = {mac for endpoint in before.endpoints for mac in _written_macs(endpoint)}
    listings = {
        endpoint: next(statement for statement in policy.selecting(endpoint) if statement.clients)
        for endpoint in after.endpoints
        if endpoint.is_listed and not known_macs.issuperset(_written_macs(endpoint))
    }
    of_api = [endpoint for endpoint in after.endpoints if endpoint.source == "api"]
    return lost_restrictions(listings, of_api, policy.statements) if listings and of_api else []


def _lost_by_parting(before: EndpointTable, after: EndpointTable, policy: Policy) -> Iterator[Problem]:
    """Yield an error for each client that had a policy only because it shared an endpoint with others.

    A learned policy names the clients that a file had at that time. A later client of the file gets it too,
    until another file lists only some of them, and so splits their endpoint.
    """
    for former in before.endpoints:
        heirs = {client: after.claims.get(client) for client in (*former.prefixes, *_written_macs(former))}
        if not former.is_listed or len(set(heirs.values())) < 2:
            continue
        listings = (statement.clients.listed for statement in policy.statements if statement.clients)
        if not any(set(heirs).issubset(listed) for listed in listings):
            continue  # The user has taken a client out of the file, which is no accident.
        for statement, (client, heir) in product(_restricting_by_client(former, policy), heirs.items()):
            if heir and heir.is_listed and statement not in policy.selecting(heir):
                message = (
                    f"{as_text(client)} would lose this policy, since it no longer shares the endpoint "
                    f"{former.key}: add it to the values of {CLIENT_LABEL}, or take it out of {former.file}"
                )
                yield replace(statement.place, message=message)


def _restricting_by_client(former: Endpoint, policy: Policy) -> Iterator[Statement]:
    """Yield the statements that restrict a former endpoint because they name one of its clients."""
    # `policy.selecting` would remember the endpoint as one of the new rules.
    labels, host = labels_of(former), built_in_host()
    for statement in policy.statements:
        names_clients = any(term.key == CLIENT_LABEL for term in statement.requirements)
        if names_clients and statement.refuses and statement.selects(former, labels, host):
            yield statement


def _written_macs(endpoint: Endpoint) -> list[bytes]:
    return [mac for mac in endpoint.macs if mac not in endpoint.found_macs]


def _owners_around(
    endpoint: Endpoint, owners: Mapping[Client, Endpoint], lengths: Sequence[int]
) -> Iterator[Endpoint]:
    """Yield for each network of an endpoint the owner of the narrowest network around it."""
    for prefix in endpoint.prefixes:
        _, *wider = enclosing([prefix], lengths)
        yield from islice((owners[network] for network in wider if network in owners), 1)


def _advice(endpoint: Endpoint, lost: Statement, former: Endpoint) -> str:
    members = {"addresses": endpoint.prefixes, "macs": endpoint.macs}
    spec = {key: list(map(as_text, clients)) for key, clients in members.items() if clients}
    place = f"{lost.place.file}:{lost.place.line}"
    return _LONG_FORM.format(name=endpoint.name, place=place, former=former.key, spec=json.dumps(spec))
