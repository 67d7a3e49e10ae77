"""The endpoints for the `clients` of policies in short form, where no Endpoint document has them."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from dnsproxy.rules.clients import enclosing, prefix_lengths
from dnsproxy.rules.endpoints import CLIENT_LABEL, HOST_KEY, Endpoint, EndpointTable
from dnsproxy.rules.statements import ENDPOINT_LABEL

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.statements import Statement

# Endpoints are compared by identity, so a reload has to yield the same object for an unchanged one.
_added: WeakValueDictionary[str, Endpoint] = WeakValueDictionary()


def endpoints_for_clients(
    declared: Sequence[Endpoint], stated: Iterable[Statement]
) -> dict[Endpoint, Statement]:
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
    owners = first_owners(declared)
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


def with_all_sources(endpoints: Sequence[Endpoint], stated: Iterable[Statement]) -> EndpointTable:
    """Return the table for the endpoints of all sources, of which the first is the host."""
    listed = [endpoint for endpoint in endpoints if endpoint.is_listed]
    others = [endpoint for endpoint in endpoints if not endpoint.is_listed]
    # The files know nothing of the endpoints of the API, which may have a listed client or a file's name.
    declared = [endpoint for endpoint in others if not endpoint.managed]
    if listed and any(endpoint.source != "files" for endpoint in declared):
        listed = list(endpoints_for_clients(declared, stated))
    this_host, *unlisted = others
    # A policy may select a listed endpoint by its name, so a pod of that name is the one to get another.
    listed_keys = {endpoint.key for endpoint in listed}
    unlisted = [each.renamed if each.key in listed_keys else each for each in unlisted]
    # The listed endpoints come last, so that they take nobody's address.
    return EndpointTable((), this_host).beside(unlisted + listed)


def first_owners(endpoints: Sequence[Endpoint]) -> dict[Client, Endpoint]:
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
    labels[CLIENT_LABEL] = ",".join(map(as_text, members))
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


def as_text(client: Client) -> str:
    """Return a client as it is written in `clients`."""
    if isinstance(client, bytes):
        return client.hex(":")
    return str(client.network_address if client.num_addresses == 1 else client)
