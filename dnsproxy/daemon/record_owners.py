"""Keeps each record of refusals and audits with its clients, when the endpoints of the files change.

A record is stored under the key of its endpoint, with the clients that it was made for. If that key loses all
of them, the record

    follows    them to a part of the same file, or to an endpoint with the very same clients, or else
    waits      until it expires, since they may come back. If other clients have its key, it gets a new one.

For example, tv.yaml lists 10.1.0.5. While no daemon runs, the user renames it to kitchen.yaml, and writes a
new tv.yaml for 10.1.0.6. The next start gives the record to `kitchen`, and `tv` begins with an empty one.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING

from dnsproxy.proxy.records.audit import record_keys
from dnsproxy.rules.clients import from_text
from dnsproxy.rules.successions import owner_of_network

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from dnsproxy.proxy.records.seen import Seen
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable


def settle_records(
    seen: Seen,
    table: EndpointTable,
    old_table: EndpointTable | None = None,
    successions: Sequence[tuple[Endpoint, Endpoint]] = (),
) -> set[str]:
    """Move the records to the endpoints of a table. Return the keys that have none of their former clients.

    A reload brings the `old_table`, and each of its endpoints with those that have some of its clients now.
    """
    present = _clients_by_key(table)
    running = _clients_by_key(old_table) if old_table else {}
    owners = seen.owners.clients | running
    staying = {former.key for former, heir in successions if former.key == heir.key}
    for key in present.keys() & owners.keys():
        # Of the keys that were not in force, only the stored clients can tell.
        if owners[key] == present[key] or (key not in running and _has_any(table, key, owners[key])):
            staying.add(key)

    # A part of a file gets another name when a machine moves, and the record of its audit has to follow.
    followed = {
        (former.key, heir.key)
        for former, heir in successions
        if former.key not in staying and former.holder == heir.holder
    }
    arrived = {tuple(clients): key for key, clients in present.items() if key not in staying}
    for key, clients in owners.items():
        if key not in staying and tuple(clients) in arrived:
            followed.add((key, arrived[tuple(clients)]))

    # 0.14.0 has stored no clients. At a start, its records count as those of the endpoints that are there.
    taken = {key for key in present.keys() - staying if key in owners or old_table is not None}
    deserted = taken | {key for key, _ in followed}
    for key in taken.intersection(owners).difference(former for former, _ in followed):
        waiting_key = f"{key}~{sha256(' '.join(owners[key]).encode()).hexdigest()[:8]}"
        owners[waiting_key] = owners[key]
        followed.add((key, waiting_key))
    _rename(seen, deserted, followed)
    waiting = (
        key for key in owners.keys() - present.keys() if any(map(seen.has_record, record_keys(seen, key)))
    )
    seen.owners.clients = {key: owners[key] for key in waiting} | present
    return deserted


def _clients_by_key(table: EndpointTable) -> dict[str, list[str]]:
    """Return the clients of the endpoints of the files as they are written. The host is always the same."""
    of_files = [each for each in table.endpoints if each.source == "files" and each is not table.host]
    return {each.key: each.written_texts for each in of_files}


def _has_any(table: EndpointTable, key: str, texts: Collection[str]) -> bool:
    """Tell whether an endpoint has one of some clients, or a part of one."""
    endpoint = table.claims[key]
    if endpoint.is_local:
        return not set(texts).isdisjoint(endpoint.members)
    try:
        clients = list(map(from_text, texts))
    except ValueError:  # They were units or users.
        return False
    return any(
        client in endpoint.macs
        if isinstance(client, bytes)
        else owner_of_network(table, client) is endpoint or any(map(client.overlaps, endpoint.prefixes))
        for client in clients
    )


def _rename(seen: Seen, deserted: Collection[str], followed: Collection[tuple[str, str]]) -> None:
    """Give the records of some keys to others. An endpoint has several, and one without a new key ends."""
    new_keys: dict[str, list[str]] = {old: [] for key in deserted for old in record_keys(seen, key)}
    for former_key, heir_key in followed:
        for old, new in zip(record_keys(seen, former_key), record_keys(seen, heir_key), strict=True):
            new_keys[old].append(new)
    seen.rename(new_keys)
