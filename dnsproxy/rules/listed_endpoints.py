"""The endpoints for the `clients` of policies in short form, where no Endpoint document has them."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from dnsproxy.errors import DocumentError
from dnsproxy.rules.endpoints import HOST_KEY, Endpoint
from dnsproxy.rules.statements import labels_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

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


def added_endpoints(declared: Sequence[Endpoint], stated: Sequence[Statement]) -> list[Endpoint]:
    """Return endpoints for the listed clients that have none of their own. DocumentError if one is freed.

    The clients of a file share an endpoint, so that a lookup over IPv4 also opens an address for IPv6. They
    get separate ones only if they come from different endpoints, or if another file lists only some of them.
    """
    lists = {statement: statement.clients for statement in stated if statement.clients}
    if not lists:
        return []
    owners: dict[object, Endpoint] = {claim: endpoint for endpoint in declared for claim in endpoint.claims}
    first_listed_by: dict[Client, Statement] = {}
    for statement, clients in lists.items():
        for client in clients.listed:
            if client not in owners:
                first_listed_by.setdefault(client, statement)

    groups: dict[tuple[Statement, Endpoint | None, frozenset[Statement]], list[Client]] = {}
    for client, statement in first_listed_by.items():
        covering = frozenset(other for other, clients in lists.items() if clients.cover(client))
        groups.setdefault((statement, _owner_around(client, owners), covering), []).append(client)

    added, names = [], {HOST_KEY.partition("/")[2], *(endpoint.name for endpoint in declared)}
    for (statement, former, _), members in groups.items():
        added.append(_endpoint(_unused_name(statement, names), members, former, statement.place.file))
        names.add(added[-1].name)

    owners |= {prefix: endpoint for endpoint in added for prefix in endpoint.prefixes}
    by_address = [each for each in (*declared, *added) if each.prefixes and not each.is_local]
    restricting = [statement for statement in stated if statement.refuses or statement.query_limits]
    for endpoint, (statement, _, _) in zip(added, groups, strict=True):
        # The files do not tell which address a machine has, so it may come from any of these endpoints.
        formers = by_address if endpoint.macs else [_owner_around(net, owners) for net in endpoint.prefixes]
        _refuse_if_freed(endpoint, filter(None, formers), restricting, statement)
    return added


def _owner_around(client: Client, owners: Mapping[object, Endpoint]) -> Endpoint | None:
    """Return the endpoint with the narrowest network around a client."""
    while not isinstance(client, bytes) and client.prefixlen:
        client = client.supernet()
        if client in owners:
            return owners[client]
    return None


def _unused_name(statement: Statement, taken: set[str]) -> str:
    """Return the name of a policy, with a number behind it if an endpoint has that name already."""
    name = statement.title.rpartition("/")[2]
    numbered = (f"{name}-{number}" for number in count(2))
    return name if name not in taken else next(other for other in numbered if other not in taken)


def _endpoint(name: str, members: Sequence[Client], former: Endpoint | None, file: str) -> Endpoint:
    """Return the endpoint of some clients. With the labels of their `former` one, they keep its policies."""
    # These labels are for learned and saved policies, which so outlast a renaming of the file.
    labels = {"client-" + re.sub(r"\W", "-", _text(client)): "" for client in members}
    endpoint = Endpoint(
        former.namespace if former else "default",
        name,
        labels | dict(former.labels if former else {}),
        prefixes=tuple(client for client in members if not isinstance(client, bytes)),
        macs=tuple(client for client in members if isinstance(client, bytes)),
        deny=former.deny if former else None,
        file=file,
        is_listed=True,
    )
    return _added.setdefault(repr(endpoint), endpoint)


def _text(client: Client) -> str:
    return client.hex(":") if isinstance(client, bytes) else str(client)


def _refuse_if_freed(
    endpoint: Endpoint, formers: Iterable[Endpoint], restricting: Sequence[Statement], listing: Statement
) -> None:
    """Raise DocumentError if a new endpoint lacks a restriction of an endpoint that had its clients."""
    for former in dict.fromkeys(formers):
        kept = _selecting(endpoint, restricting)
        is_enforced = any(statement.enforces for statement in kept)
        for lost in _selecting(former, restricting) - kept:
            # Allowed names only add up, so a list of them is no loss while another one is enforced.
            if lost.denials or lost.denied_names or lost.query_limits or not is_enforced:
                members = {"addresses": endpoint.prefixes, "macs": endpoint.macs}
                spec = {key: list(map(_text, clients)) for key, clients in members.items() if clients}
                message = _LONG_FORM.format(
                    name=endpoint.name,
                    place=f"{lost.place.file}:{lost.place.line}",
                    former=former.key,
                    spec=json.dumps(spec),
                )
                raise DocumentError([replace(listing.place, message=message)])


def _selecting(endpoint: Endpoint, stated: Iterable[Statement]) -> set[Statement]:
    labels = labels_of(endpoint)
    return {each for each in stated if not each.node and each.selects(endpoint, labels, endpoint)}
