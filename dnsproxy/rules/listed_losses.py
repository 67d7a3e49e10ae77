"""Finds the restrictions that a client would lose by being listed in a policy in short form."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import cache
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules.clients import enclosing, prefix_lengths
from dnsproxy.rules.endpoints import CLIENT_LABEL, built_in_host
from dnsproxy.rules.listed_endpoints import as_text, first_owners
from dnsproxy.rules.selection import Outline, StatementFinder

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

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


class Rules(NamedTuple):
    """The endpoints of all sources and their policy, on one side of a change."""

    endpoints: EndpointTable
    policy: Policy


def lost_restrictions(
    added: Mapping[Endpoint, Statement], endpoints: Sequence[Endpoint], stated: Iterable[Statement]
) -> list[Problem]:
    """Return the first error of an added endpoint that lacks a restriction of its clients' former one."""
    restrictions_of = _restriction_finder(stated)
    owners = first_owners([endpoint for endpoint in endpoints if not endpoint.is_local])
    lengths = prefix_lengths(owners)

    @cache
    def needed(formers: frozenset[Endpoint], *, is_enforced: bool) -> dict[Statement, Endpoint]:
        return {
            statement: former
            for former in sorted(formers, key=attrgetter("key"))
            for statement in restrictions_of(former)
            if _is_needed(statement, is_enforced=is_enforced)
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


def lost_by_new_machines(before: Rules, after: Rules) -> list[Problem]:
    """Return an error if a newly listed MAC address may take its machine out of an endpoint of the API."""
    known_macs = {mac for endpoint in before.endpoints.endpoints for mac in endpoint.written_macs}
    listings = {
        endpoint: next(statement for statement in after.policy.selecting(endpoint) if statement.clients)
        for endpoint in after.endpoints.endpoints
        if endpoint.is_listed and not known_macs.issuperset(endpoint.written_macs)
    }
    if not listings:
        return []
    restrictions_of = _restriction_finder(before.policy.statements)
    of_api = [each for each in before.endpoints.endpoints if each.source == "api" and restrictions_of(each)]
    return lost_restrictions(listings, of_api, after.policy.statements)


def restricts_by_client(statement: Statement) -> bool:
    """Tell whether a statement restricts listed clients that it names, as a learned one does."""
    return statement.refuses and any(term.key == CLIENT_LABEL for term in statement.requirements)


def lost_by_parting(before: Rules, after: Rules) -> list[Problem]:
    """Return an error for each client that would lose a policy which it has by sharing an endpoint.

    A learned policy names the clients that a file had at that time. A later client of the file gets it too,
    until their endpoint is split, as by another file that lists only some of them.
    """
    by_client = {each.title: each for each in after.policy.statements if restricts_by_client(each)}
    split = list(_split_endpoints(before.endpoints, after.endpoints)) if by_client else []
    if not split:
        return []
    had, has = _restriction_finder(before.policy.statements), _restriction_finder(after.policy.statements)
    errors = []
    for former, heirs in split:
        for statement in (by_client[each.title] for each in had(former) if each.title in by_client):
            keeping = {client for client, heir in heirs.items() if statement in has(heir)}
            for client, heir in heirs.items():
                is_enforced = any(each.enforces for each in has(heir))
                if client in keeping or not _is_needed(statement, is_enforced=is_enforced):
                    continue
                # Without such a file, the user has moved the client away from the others on purpose.
                if file := _file_with_both(client, keeping, after.policy.statements):
                    message = _advice_on_parting(client, heir, former, file)
                    errors.append(replace(statement.place, message=message))
    return errors


def _restriction_finder(stated: Iterable[Statement]) -> Callable[[Endpoint], tuple[Statement, ...]]:
    """Return a function that finds the statements which refuse something to an endpoint."""
    restricting = {each: Outline.of(each) for each in stated if each.refuses or each.query_limits}
    return cache(StatementFinder(restricting, built_in_host()).selecting)


def _is_needed(statement: Statement, *, is_enforced: bool) -> bool:
    # Allowed names only add up, so a list of them is no loss while another one is enforced.
    return bool(statement.denials or statement.denied_names or statement.query_limits) or not is_enforced


def _split_endpoints(
    before: EndpointTable, after: EndpointTable
) -> Iterator[tuple[Endpoint, dict[Client, Endpoint]]]:
    """Yield each listed endpoint whose clients are now in several ones, with the new endpoint of each."""
    for former in before.endpoints:
        if former.is_listed:
            clients: list[Client] = [*former.prefixes, *former.written_macs]
            heirs = {client: after.claims[client] for client in clients if client in after.claims}
            if len(set(heirs.values())) > 1:
                yield former, heirs


def _file_with_both(client: Client, others: set[Client], stated: Iterable[Statement]) -> str | None:
    """Return a file that lists a client together with one of some others."""
    for statement in stated:
        listed = statement.clients.listed if statement.clients else ()
        if client in listed and not others.isdisjoint(listed):
            return statement.place.file
    return None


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


def _advice_on_parting(client: Client, heir: Endpoint, former: Endpoint, file: str) -> str:
    cure = f"add it to the values of {CLIENT_LABEL}" if heir.is_listed else f"give {heir.key} its own policy"
    return (
        f"{as_text(client)} would lose this policy, since it no longer shares the endpoint {former.key}: "
        f"{cure}, or take it out of {file}"
    )
