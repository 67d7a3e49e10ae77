"""Moves what 0.13.0 has stored for the clients of short files to the endpoints that these have now.

That release cut a file into `tv`, `tv-2` and so on, in the order of its list. It stored leases, records and
grants under those names. So the first start works them out once more, from the policies that loaded last.
"""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.own_lookups import used_servers
from dnsproxy.rules.clients import enclosing, prefix_lengths
from dnsproxy.sources.clients.surroundings import by_version
from dnsproxy.state import renewal_rows
from dnsproxy.util.stored import skipping_unreadable

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.statements import Statement
    from dnsproxy.state.journal import Row, Stored

MEMO: Final = "endpoint-names"  # A state with this key has the names of sources/clients/arrangement.py.
_TABLES: Final = "lookups", "zombies", "aliases"  # Their first column is the key of an endpoint.


class FormerNames:
    """Compares the endpoints of 0.13.0 for some `documents` and policies with the `present` ones."""

    def __init__(
        self, documents: Sequence[Endpoint], stated: Iterable[Statement], present: EndpointTable
    ) -> None:
        self._clients = _clients_by_key(documents, stated)
        # These are the present endpoints of each former one, unless that is just itself.
        self._heirs: dict[str, list[Endpoint]] = {}
        written = {document.key for document in documents}
        for key, clients in self._clients.items():
            heirs = [present.claims[client] for client in clients if client in present.claims]
            if key in written:  # A document keeps its data, and its parts get a copy.
                heirs = [heir for heir in heirs if heir.document and heir.document.key == key]
            if heirs or key not in written:
                self._heirs[key] = list(dict.fromkeys(heirs))

    def heir_keys(self) -> dict[str, list[str]]:
        """Return the keys of the endpoints that have the clients of each former one."""
        return {key: [heir.key for heir in heirs] for key, heirs in self._heirs.items()}

    def heirs_of_grants(self, neighbours: Mapping[bytes, bytes]) -> dict[str, list[Endpoint]]:
        """Return the endpoints that get the grants of each former one. None of them has other machines."""
        return {
            key: [heir for heir in heirs if _are_same_machines(self._clients[key], heir, neighbours)]
            for key, heirs in self._heirs.items()
        }

    def moved(self, stored: Stored) -> Stored:
        """Return a state whose addresses, aliases and DNS servers are under the present keys."""
        heirs = self.heir_keys()

        def moved_rows(rows: Iterable[Row]) -> Iterator[Row]:
            return ((key, *rest) for former, *rest in rows for key in heirs.get(former, [former]))

        tables = {name: moved_rows(rows) if name in _TABLES else rows for name, rows in stored.tables.items()}
        memo: dict[str, bytes] = {}
        for name, value in stored.memo.items():
            if name.startswith(renewal_rows.PREFIX):
                part, former = renewal_rows.split(name)
                memo |= {f"{renewal_rows.PREFIX}{part}/{key}": value for key in heirs.get(former, [former])}
            else:
                memo[name] = value
        with skipping_unreadable(used_servers.MEMO):
            servers = json.loads(memo.get(used_servers.MEMO, b"{}"))
            moved = {key: servers[former] for former in servers for key in heirs.get(former, [former])}
            memo[used_servers.MEMO] = json.dumps(moved).encode()
        return replace(stored, tables=tables, memo=memo)


def _clients_by_key(documents: Sequence[Endpoint], stated: Iterable[Statement]) -> dict[str, list[Client]]:
    """Return the clients of each endpoint as 0.13.0 has grouped and named them. This must never change."""
    files_of: dict[Client, list[Statement]] = {}
    for statement in stated:
        for client in statement.clients.machines if statement.clients else ():
            files_of.setdefault(client, []).append(statement)
    owners = {client: each for each in reversed(documents) for client in (*each.prefixes, *each.macs)}
    lengths = prefix_lengths((*owners, *files_of))

    groups: dict[tuple[Statement, Endpoint | None, Hashable], list[Client]] = {}
    for client, (first, *_) in files_of.items():
        if client not in owners:
            around = list(enclosing([client], lengths))
            owner = next((owners[network] for network in around if network in owners), None)
            covering = frozenset(file for network in around for file in files_of.get(network, ()))
            groups.setdefault((first, owner, covering), []).append(client)

    clients: dict[str, list[Client]] = {each.key: [*each.prefixes, *each.macs] for each in documents}
    taken = {"host", *(document.name for document in documents)}
    for (first, owner, _), members in groups.items():
        name, numbers = first.name, count(2)
        while name in taken:
            name = f"{first.name}-{next(numbers)}"
        taken.add(name)
        clients[f"{owner.namespace if owner else 'default'}/{name}"] = members
    return clients


def _are_same_machines(former: Sequence[Client], heir: Endpoint, neighbours: Mapping[bytes, bytes]) -> bool:
    """Tell whether an endpoint has only the `former` clients, or other addresses of the same machines."""

    def machine_of(client: Client) -> Client:
        if isinstance(client, bytes) or client.num_addresses > 1:
            return client
        return neighbours.get(client.network_address.packed, client)

    machines, versions = set(map(machine_of, former)), by_version(former)
    others = [client for client in heir.written_clients if machine_of(client) not in machines]
    # The two IP versions of a file count as the same machines.
    return all(
        not isinstance(client, bytes) and versions and client.version not in versions for client in others
    )
