"""The endpoints for the `clients` of policies in short form, where no Endpoint document has them."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import cache
from itertools import count, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from dnsproxy.errors import DocumentError
from dnsproxy.rules.clients import enclosing, prefix_lengths
from dnsproxy.rules.endpoints import CLIENT_LABEL, HOST_KEY, Endpoint, built_in_host
from dnsproxy.rules.selection import Outline, StatementFinder
from dnsproxy.rules.statements import ENDPOINT_LABEL

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.rules.clients import Client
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

# Endpoints are compared by identity, so a reload has to yield the same object for an unchanged one.
_added: WeakValueDictionary[str, Endpoint] = WeakValueDictionary()


def added_endpoints(declared: Sequence[Endpoint], stated: Iterable[Statement]) -> dict[Endpoint, Statement]:
    """Return endpoints for the listed clients that have none of their own, each with its first policy.

    The clients of a file share an endpoint, so that a lookup over IPv4 also opens an address for IPv6. They
    get separate ones only if they come from different endpoints, or if another file lists only some of them.
    """
    listed_by: dict[Client, list[Statement]] = {}
    for statement in stated:
        for client in statement.clients.listed if statement.clients else ():
            listed_by.setdefault(client, []).append(statement)
    if not listed_by:
        return {}
    owners = _owners(declared)
    lengths = prefix_lengths((*owners, *listed_by))

    groups: dict[tuple[Statement, Endpoint | None, frozenset[Statement]], list[Client]] = {}
    for client, (first, *_) in listed_by.items():
        if client not in owners:
            around = list(enclosing([client], lengths))
            former = next((owners[network] for network in around if network in owners), None)
            covering = frozenset(statement for network in around for statement in listed_by.get(network, ()))
            groups.setdefault((first, former, covering), []).append(client)

    added, names = {}, {HOST_KEY.partition("/")[2], *(endpoint.name for endpoint in declared)}
    for (first, former, _), members in groups.items():
        endpoint = _endpoint(_unused_name(first, names), members, former, first.place.file)
        added[endpoint] = first
        names.add(endpoint.name)
    return added


def with_all_sources(endpoints: Sequence[Endpoint], stated: Iterable[Statement]) -> list[Endpoint]:
    """Return the endpoints of all sources, with the listed ones last, so that they take nobody's address."""
    listed = [endpoint for endpoint in endpoints if endpoint.is_listed]
    others = [endpoint for endpoint in endpoints if not endpoint.is_listed]
    # The files know nothing of the endpoints of the API, which may have a listed client or a file's name.
    declared = [endpoint for endpoint in others if not endpoint.managed]
    if listed and any(endpoint.source != "files" for endpoint in declared):
        listed = list(added_endpoints(declared, stated))
    return others + listed


def _owners(endpoints: Sequence[Endpoint]) -> dict[Client, Endpoint]:
    """Return the first endpoint of each network and MAC address."""
    return {client: each for each in reversed(endpoints) for client in (*each.prefixes, *each.macs)}


def _unused_name(statement: Statement, taken: set[str]) -> str:
    """Return the name of a policy, with a number behind it if an endpoint has that name already."""
    name = statement.title.rpartition("/")[2]
    numbered = (f"{name}-{number}" for number in count(2))
    return name if name not in taken else next(other for other in numbered if other not in taken)


def _endpoint(name: str, members: Sequence[Client], former: Endpoint | None, file: str) -> Endpoint:
    """Return the endpoint of some clients. With the labels of their `former` one, they keep its policies."""
    labels = dict(former.labels if former else {})
    # Learned and saved policies select by this label, and so outlast a renaming of the file.
    labels[CLIENT_LABEL] = ",".join(map(_text, members))
    if former and former.source == "api":  # No error in a file could protect the policies for its name.
        labels[ENDPOINT_LABEL] = former.name
    endpoint = Endpoint(
        former.namespace if former else "default",
        name,
        labels,
        prefixes=tuple(client for client in members if not isinstance(client, bytes)),
        macs=tuple(client for client in members if isinstance(client, bytes)),
        deny=former.deny if former else None,
        file=file,
        is_listed=True,
    )
    return _added.setdefault(repr(endpoint), endpoint)


def _text(client: Client) -> str:
    if isinstance(client, bytes):
        return client.hex(":")
    return str(client.network_address if client.num_addresses == 1 else client)


def refuse_if_freed(
    added: Mapping[Endpoint, Statement], endpoints: Sequence[Endpoint], stated: Iterable[Statement]
) -> None:
    """Raise DocumentError if an added endpoint lacks a restriction of an endpoint that had its clients."""
    restricting = {each: Outline.of(each) for each in stated if each.refuses or each.query_limits}
    restrictions_of = cache(StatementFinder(restricting, built_in_host()).selecting)
    owners = _owners([endpoint for endpoint in endpoints if not endpoint.is_local])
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
                raise DocumentError([replace(listing.place, message=_advice(endpoint, statement, former))])


def _owners_around(
    endpoint: Endpoint, owners: Mapping[Client, Endpoint], lengths: Sequence[int]
) -> Iterator[Endpoint]:
    """Yield for each network of an endpoint the owner of the narrowest network around it."""
    for prefix in endpoint.prefixes:
        _, *wider = enclosing([prefix], lengths)
        yield from islice((owners[network] for network in wider if network in owners), 1)


def _advice(endpoint: Endpoint, lost: Statement, former: Endpoint) -> str:
    members = {"addresses": endpoint.prefixes, "macs": endpoint.macs}
    spec = {key: list(map(_text, clients)) for key, clients in members.items() if clients}
    place = f"{lost.place.file}:{lost.place.line}"
    return _LONG_FORM.format(name=endpoint.name, place=place, former=former.key, spec=json.dumps(spec))
