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
from dnsproxy.rules.listed_endpoints import as_text, endpoints_for_clients, first_owners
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


class EndpointsAndPolicy(NamedTuple):
    """The endpoints of all sources and their policy, on one side of a change."""

    endpoints: EndpointTable
    policy: Policy


class _LostRestriction(NamedTuple):
    """A statement that a listed endpoint lacks, although the `former` endpoint of its clients has it."""

    endpoint: Endpoint
    listing: Statement
    lost: Statement
    former: Endpoint

    @property
    def identities(self) -> set[tuple[bytes, str, str]]:
        """What identifies the loss of each machine, also after an edit of either policy."""
        # A machine loses nothing to an endpoint that has its MAC address: it stays there.
        leaving = (mac for mac in self.endpoint.macs if mac not in self.former.macs)
        return {(mac, self.lost.title, self.former.key) for mac in leaving}

    def as_error(self) -> Problem:
        """Return the error at the policy that lists the clients."""
        endpoint = self.endpoint
        members = {"addresses": endpoint.prefixes, "macs": endpoint.macs}
        spec = json.dumps({key: list(map(as_text, clients)) for key, clients in members.items() if clients})
        place = f"{self.lost.place.file}:{self.lost.place.line}"
        message = _LONG_FORM.format(name=endpoint.name, place=place, former=self.former.key, spec=spec)
        return replace(self.listing.place, message=message)


def lost_restrictions(
    listings: Mapping[Endpoint, Statement], formers: Sequence[Endpoint], stated: Iterable[Statement]
) -> list[Problem]:
    """Return the first error of a listed endpoint that lacks a restriction of its clients' former one."""
    return [loss.as_error() for loss in islice(_losses(listings, formers, stated), 1)]


def _losses(
    listings: Mapping[Endpoint, Statement], formers: Sequence[Endpoint], stated: Iterable[Statement]
) -> Iterator[_LostRestriction]:
    restrictions_of = _restriction_finder(stated)
    owners = first_owners([endpoint for endpoint in formers if not endpoint.is_local])
    lengths = prefix_lengths(owners)

    @cache
    def needed(origins: frozenset[Endpoint], *, is_enforced: bool) -> dict[Statement, list[Endpoint]]:
        """Return the statements that a client of these endpoints must keep, each with those that have it."""
        found: dict[Statement, list[Endpoint]] = {}
        for former in sorted(origins, key=attrgetter("key")):
            for statement in restrictions_of(former):
                if _is_needed(statement, is_enforced=is_enforced):
                    found.setdefault(statement, []).append(former)
        return found

    # The files do not tell which address a machine has, so it may come from any endpoint with one.
    by_address = frozenset(
        endpoint
        for endpoint in owners.values()
        if not all(prefix.is_loopback for prefix in endpoint.prefixes)
    )
    for endpoint, listing in listings.items():
        origins = by_address if endpoint.macs else frozenset(_owners_around(endpoint, owners, lengths))
        kept = restrictions_of(endpoint)
        for statement, holders in needed(origins, is_enforced=any(each.enforces for each in kept)).items():
            if statement not in kept:
                yield from (_LostRestriction(endpoint, listing, statement, former) for former in holders)


def may_lose_restrictions(endpoints: Iterable[Endpoint], stated: Iterable[Statement]) -> bool:
    """Tell from the files alone whether `lost_by_machines` or `lost_by_parting` could find anything."""
    return lists_machines(endpoints) or any(map(restricted_clients, stated))


def lists_machines(endpoints: Iterable[Endpoint]) -> bool:
    """Tell whether the `clients` of a policy have a MAC address that no Endpoint has."""
    return any(endpoint.is_listed and endpoint.macs for endpoint in endpoints)


def lost_by_machines(after: EndpointsAndPolicy, *, before: EndpointsAndPolicy | None = None) -> list[Problem]:
    """Return an error if a listed MAC address may take its machine out of an endpoint that no file has.

    A loss that was there `before` is no error, or it would hold up every other change.
    """
    old_losses = _losses_of_machines(before) if before else ()
    known = {identity for loss in old_losses for identity in loss.identities}
    new_losses = (loss for loss in _losses_of_machines(after) if loss.identities - known)
    return [loss.as_error() for loss in islice(new_losses, 1)]


def _losses_of_machines(side: EndpointsAndPolicy) -> Iterator[_LostRestriction]:
    # Pods and containers lose nothing, since their addresses come before a listed MAC address.
    declared = [each for each in side.endpoints.endpoints if not (each.is_listed or each.managed)]
    added = [each for each in declared if each.source != "files"]
    if not added:
        return
    stated = side.policy.statements
    listed = {client for statement in stated if statement.clients for client in statement.clients.listed}
    # An added endpoint can expire, which nobody can refuse. Its listed MAC addresses are on their own then.
    lasting = [each for each in declared if each.source != "api" or listed.isdisjoint(each.macs)]
    machines = {
        each: listing for each, listing in endpoints_for_clients(lasting, stated).items() if each.macs
    }
    if machines:
        yield from _losses(machines, added, stated)


def restricted_clients(statement: Statement) -> frozenset[str]:
    """Return the listed clients that a statement restricts by naming them, as a learned one does."""
    if not statement.refuses:
        return frozenset()
    terms = (each for each in statement.requirements if each.key == CLIENT_LABEL and each.operator == "In")
    return frozenset(value for term in terms for value in term.values or ())


def lost_by_parting(before: EndpointsAndPolicy, after: EndpointsAndPolicy) -> list[Problem]:
    """Return an error for each client that would lose a policy which it has through its endpoint.

    A learned policy names the clients that a file had at that time. A later client of the file gets it too,
    until their endpoint is split, as by another file that lists only some of them. A policy is known by the
    clients that it names, since whoever changes these means to change who has it.
    """
    has_learned_policies = any(map(restricted_clients, after.policy.statements))
    changed = list(_changed_endpoints(before.endpoints, after.endpoints)) if has_learned_policies else []
    if not changed:
        return []
    restrictions_before = _restriction_finder(before.policy.statements)
    restrictions_after = _restriction_finder(after.policy.statements)
    parting = _Parting(_listing_files(before), _listing_files(after), restrictions_after)
    errors: list[Problem] = []
    for former, heirs in changed:
        named_before = set(map(restricted_clients, restrictions_before(former)))
        for statement in restrictions_after(former):
            if (named := restricted_clients(statement)) and named in named_before:
                errors += parting.losses(statement, former, heirs)
    return errors


class _Parting(NamedTuple):
    """What decides whether a client loses a policy by accident."""

    files_before: Mapping[Client, set[str]]
    files_after: Mapping[Client, set[str]]
    restrictions_after: Callable[[Endpoint], tuple[Statement, ...]]

    def losses(
        self, statement: Statement, former: Endpoint, heirs: Mapping[Client, Endpoint]
    ) -> Iterator[Problem]:
        """Yield an error for each client of a former endpoint that would miss a statement."""
        keeping = {client for client, heir in heirs.items() if statement in self.restrictions_after(heir)}
        files_with_policy = {file for client in keeping for file in self.files_after.get(client, ())}
        for client, heir in heirs.items():
            is_enforced = any(each.enforces for each in self.restrictions_after(heir))
            if client in keeping or not _is_needed(statement, is_enforced=is_enforced):
                continue
            # A client that is in none of these files any more was moved away from the others on purpose.
            for file in sorted(self.files_after.get(client, ())):
                if file in files_with_policy or file in self.files_before.get(client, ()):
                    yield replace(statement.place, message=_advice_on_parting(client, heir, former, file))
                    break


def _restriction_finder(stated: Iterable[Statement]) -> Callable[[Endpoint], tuple[Statement, ...]]:
    """Return a function that finds the statements which refuse something to an endpoint."""
    restricting = {each: Outline.of(each) for each in stated if each.refuses or each.query_limits}
    return cache(StatementFinder(restricting, built_in_host()).selecting)


def _is_needed(statement: Statement, *, is_enforced: bool) -> bool:
    # Allowed names only add up, so a list of them is no loss while another one is enforced.
    return bool(statement.denials or statement.denied_names or statement.query_limits) or not is_enforced


def _changed_endpoints(
    before: EndpointTable, after: EndpointTable
) -> Iterator[tuple[Endpoint, dict[Client, Endpoint]]]:
    """Yield each listed endpoint whose labels or namespace change, with the new endpoint of each client."""
    for former in before.endpoints:
        if former.is_listed:
            clients: list[Client] = [*former.prefixes, *former.written_macs]
            heirs = {client: after.claims[client] for client in clients if client in after.claims}
            as_selected = [(heir.namespace, heir.labels) for heir in set(heirs.values())]
            if any(each != (former.namespace, former.labels) for each in as_selected):
                yield former, heirs


def _listing_files(side: EndpointsAndPolicy) -> dict[Client, set[str]]:
    """Return the files that list each client."""
    files: dict[Client, set[str]] = {}
    for statement in side.policy.statements:
        if statement.clients:
            for client in statement.clients.listed:
                files.setdefault(client, set()).add(statement.place.file)
    return files


def _owners_around(
    endpoint: Endpoint, owners: Mapping[Client, Endpoint], lengths: Sequence[int]
) -> Iterator[Endpoint]:
    """Yield for each network of an endpoint the owner of the narrowest network around it."""
    for prefix in endpoint.prefixes:
        _, *wider = enclosing([prefix], lengths)
        yield from islice((owners[network] for network in wider if network in owners), 1)


def _advice_on_parting(client: Client, heir: Endpoint, former: Endpoint, file: str) -> str:
    if not heir.is_listed:
        cure = f"give {heir.key} its own enforced policy, and take it out of {file}"
    elif heir.namespace != former.namespace:
        cure = f"keep all clients of {file} in one namespace, together with this policy"
    else:
        cure = f"add it to the values of {CLIENT_LABEL}, or take it out of {file}"
    return f"{as_text(client)} would lose this policy, which it has as a part of {former.key}: {cure}"
