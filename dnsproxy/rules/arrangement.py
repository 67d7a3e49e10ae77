"""Sorts the clients of Endpoint documents and of short files into endpoints.

The rule is that a machine gets every file that lists it, by an address, a network around it or its MAC
address, and every policy that selects its Endpoint. It may ask for what any of these allows, unless one
denies it. A file with only `deny` leaves all other names open.

A *client* is an address, a network or a MAC address. A *short file* is a policy that lists its own clients,
as `clients: [10.1.0.5]` does. An *Endpoint* is a document that gives some clients a name and labels, by which
policies in long form select them. An *endpoint* is what the proxy and the firewall work with: clients that
share their policies, chains and sets. Each query and each packet belongs to at most one endpoint.

So listing a machine in a further file never takes a file away from it. Three steps see to that, without I/O:

    surroundings.py   finds the files and the Endpoints that are *around* each client
    this file         makes an endpoint of the clients that belong together and have equal surroundings
    selection.py      gives that endpoint the policies of all its surroundings (`StatementFinder`)

The main exception concerns MAC addresses, since a machine can choose its IP address. If a policy restricts it
by its MAC address, a file that lists its present address, but not its whole link, adds restrictions and
allows it nothing.

The *holder* of a client is its Endpoint document, or else the file with the fewest clients that lists it. The
clients of a holder form one endpoint, which is named after the holder. So a lookup over IPv4 also opens an
address for IPv6. If different files or Endpoints are around these clients, they need different policies, and
the holder is split into *parts*:

    inventory.yaml lists 10.1.0.5 and 10.2.0.5     inventory          10.1.0.5       gets inventory.yaml
    vlan2.yaml lists 10.2.0.0/24                   inventory-vlan2    10.2.0.5       gets both files
                                                   vlan2              10.2.0.0/24    gets vlan2.yaml

Last, singling.py gives a machine an endpoint of its own if a grant or a saved name is for it alone.

An address or a network in a file never means this host, which is listed as `host`. A pod or a container keeps
its own endpoint, and gets the files that list its addresses. Afterwards, sources/other_version.py extends an
endpoint that has only IP addresses to the other IP version of its machines.

No result depends on the order of the files or of their lists. docs/design/clients.md has the reasons.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakValueDictionary

from dnsproxy.rules.clients import as_text, file_value, only_value
from dnsproxy.rules.documents import MAX_ENDPOINT_NAME
from dnsproxy.rules.endpoints import CLIENT_LABEL, HOST_KEY, Choice, Endpoint, EndpointTable, Surroundings
from dnsproxy.rules.singling import single_out
from dnsproxy.rules.statements import ENDPOINT_LABEL
from dnsproxy.rules.surroundings import ClientDirectory, PolicySources, ShortFile, by_version
from dnsproxy.rules.whereabouts import NOWHERE

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping, Sequence

    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.statements import Statement
    from dnsproxy.rules.whereabouts import Whereabouts

_LONGEST_NAME: Final = MAX_ENDPOINT_NAME - 10  # of a part, which may still need a number behind it

# Endpoints are compared by identity, so a reload has to yield the same object for an unchanged one.
_endpoints: WeakValueDictionary[Hashable, Endpoint] = WeakValueDictionary()


def with_all_sources(
    endpoints: Sequence[Endpoint],
    stated: Sequence[Statement],
    whereabouts: Whereabouts = NOWHERE,
    machines: frozenset[Client] = frozenset(),
) -> EndpointTable:
    """Return the table for the endpoints of all sources, of which the first is the host.

    `machines` are singled out, beside those for which there are policies.
    """
    # The files were arranged alone. They know neither the added endpoints, nor where a MAC address is.
    this_host, *others = as_written(endpoints)
    table = EndpointTable((), this_host).beside(others)
    written, made = _arrange(table.endpoints, stated, whereabouts, machines)
    if written == table.endpoints and not made:
        return table
    # A policy may select one of the new endpoints by its name, so a pod of that name gets another.
    new_keys = {endpoint.key for endpoint in made}
    others = [each.renamed if each.key in new_keys else each for each in written[1:]]
    # The new endpoints come last, so that they take no address from a pod or a container.
    return EndpointTable(others, table.host).beside(made)


def with_short_files(documents: Sequence[Endpoint], stated: Sequence[Statement]) -> list[Endpoint]:
    """Return the endpoints for some documents and policies, as far as the files alone tell."""
    written, made = _arrange(documents, stated, NOWHERE, frozenset())
    return [*written, *made]


def as_written(endpoints: Iterable[Endpoint]) -> list[Endpoint]:
    """Undo the arrangement: return the endpoints as their sources have defined them."""
    return [each.document or each for each in endpoints if not each.is_derived]


def directory_of(endpoints: Iterable[Endpoint], stated: Sequence[Statement]) -> ClientDirectory | None:
    """Return the directory for endpoints `as_written` and their policies, if a short file lists a machine."""
    files = tuple(
        ShortFile(statement.name, statement.place.file, statement.clients, statement.only_denies)
        for statement in stated
        if statement.clients and statement.clients.machines
    )
    selectors = frozenset(selector for statement in stated for selector in statement.client_selectors)
    if not (files or selectors):
        return None
    # Pods and containers keep their endpoints. A file selects them by their addresses.
    return _directory(tuple(each for each in endpoints if not each.managed), files, selectors)


# Each new pod asks again, and a reload compares two versions.
_directory: Final = lru_cache(2)(ClientDirectory)
_relevant_part: Final = lru_cache(2)(ClientDirectory.relevant_part)


def _arrange(
    endpoints: Sequence[Endpoint],
    stated: Sequence[Statement],
    whereabouts: Whereabouts,
    machines: frozenset[Client],
) -> tuple[tuple[Endpoint, ...], Sequence[Endpoint]]:
    """Return some endpoints as the short files leave them, and the further endpoints that these need."""
    directory = directory_of(endpoints, stated)
    made: list[Endpoint] = []
    named: Mapping[Client, frozenset[str]] = {}
    if directory is not None:
        relevant = _relevant_part(directory, whereabouts)
        replacements, made = _endpoints_of(directory, relevant)
        endpoints, named = _replaced(endpoints, replacements), directory.named_clients(relevant)
    replacements, singled = single_out([*endpoints, *made], machines, named)
    return _replaced(endpoints, replacements), [*_replaced(made, replacements), *singled]


def _replaced(
    endpoints: Iterable[Endpoint], replacements: Mapping[Endpoint, Endpoint]
) -> tuple[Endpoint, ...]:
    return tuple(replacements.get(each, each) for each in endpoints)


class _PartKey(NamedTuple):
    """What the clients of one part have in common."""

    certain: PolicySources
    kept_apart: frozenset[frozenset[str]] | None  # the groups of `Whereabouts` that they are in
    # The other fields are those of a `Choice`.
    by_mac: PolicySources
    present: PolicySources
    was_seen: bool


@dataclass
class _Part:
    """Clients of one holder that get the same policies, each with its surroundings."""

    key: _PartKey
    clients: list[Client] = field(default_factory=list)
    surroundings: list[Surroundings] = field(default_factory=list)
    choices: list[Choice] = field(default_factory=list)

    @property
    def names(self) -> frozenset[str]:
        """The names of the files and Endpoints around it."""
        return self.key.certain.names | self.key.present.names

    def rank(self, block_lists: frozenset[str]) -> tuple[object, ...]:
        """Return its place among the parts of its holder, of which the first one keeps the name.

        `block_lists` are the files with only `deny`. They count last, so that adding one renames little.
        """
        # Addresses do not move, so their name does not depend on where a machine is.
        can_move = all(isinstance(client, bytes) for client in self.clients)
        by_files = len(self.names - block_lists), len(self.names), sorted(self.names), bool(self.choices)
        # The selectors come last, so that saving a policy for a part renames nothing.
        return can_move, *by_files, len(self.key.present.selectors), min(map(as_text, self.clients))

    def placed(self, endpoint: Endpoint, own_values: frozenset[str] = frozenset()) -> Endpoint:
        """Return an endpoint with the clients and the surroundings of this part."""
        choice = None
        if self.choices:
            by_mac = _merged([each.by_mac for each in self.choices], own_values)
            present = _merged([each.present for each in self.choices], own_values)
            choice = Choice(by_mac, present, self.key.was_seen)
        placed = replace(
            endpoint,
            prefixes=tuple(client for client in self.clients if not isinstance(client, bytes)),
            macs=tuple(client for client in self.clients if isinstance(client, bytes)),
            surroundings=_merged(self.surroundings, own_values),
            choice=choice,
        )
        content = placed.key, placed.file, placed.document, placed.clients, placed.surroundings, choice
        return _endpoints.setdefault((*content, placed.labels.get(CLIENT_LABEL)), placed)


def _merged(alike: Sequence[Surroundings], own_values: frozenset[str]) -> Surroundings:
    return Surroundings(own_values.union(*(each.client_values for each in alike)), alike[0].endpoints)


@lru_cache(2)
def _endpoints_of(
    directory: ClientDirectory, whereabouts: Whereabouts
) -> tuple[dict[Endpoint, Endpoint], list[Endpoint]]:
    """Return a replacement for each document that a file concerns, and the endpoints without a document."""
    holders = sorted(set(directory.holders.values()), key=_holder_order)
    names = _Names(directory.documents, holders)
    replacements, made = {}, []
    for holder in holders:
        first, *others = parts = _parts(directory, holder, whereabouts)
        if isinstance(holder, ShortFile):
            is_whole = _stands_for_file(directory, holder, parts)
            made.append(_derived(holder, first, names.for_file(holder), is_whole=is_whole))
        elif others and not holder.macs:
            # The labels of the document select all its parts, so a policy for this one needs its addresses.
            values = sorted(map(only_value, first.clients))
            labels = {**holder.labels, CLIENT_LABEL: ",".join(values)}
            replacements[holder] = first.placed(
                replace(holder, labels=labels, document=holder), frozenset(values)
            )
        elif others or first.choices or any(each.client_values for each in first.surroundings):
            replacements[holder] = first.placed(replace(holder, document=holder))
        for part in others:
            name = names.for_part(holder, differences=part.names - first.names)
            made.append(_derived(holder, part, name, is_whole=False))
    return replacements, made


def _holder_order(holder: Endpoint | ShortFile) -> tuple[str, str]:
    return holder.name, holder.key if isinstance(holder, Endpoint) else ""


def _parts(directory: ClientDirectory, holder: Endpoint | ShortFile, whereabouts: Whereabouts) -> list[_Part]:
    """Return the parts of a holder. The first one has the fewest files around it, and keeps the name."""
    written = holder.clients.machines if isinstance(holder, ShortFile) else holder.clients
    held = [client for client in dict.fromkeys(written) if directory.holders[client] is holder]
    around = _around_addresses(directory, written, held, whereabouts)
    parts: dict[_PartKey, _Part] = {}
    for client in held:
        if isinstance(client, bytes):
            surroundings, choice = directory.around_machine(client, whereabouts)
        else:
            surroundings, choice = around[client], None
        certain = by_mac = present = directory.sources_of(surroundings)
        if choice is not None:
            by_mac, present = map(directory.sources_of, (choice.by_mac, choice.present))
        groups = whereabouts.groups_of.get(as_text(client)) if whereabouts.kept_apart else None
        key = _PartKey(certain, groups, by_mac, present, was_seen=choice is None or choice.was_seen)
        part = parts.setdefault(key, _Part(key))
        part.clients.append(client)
        part.surroundings.append(surroundings)
        part.choices += [choice] if choice else []
    return sorted(parts.values(), key=lambda part: part.rank(directory.block_lists))


def _around_addresses(
    directory: ClientDirectory, written: Sequence[Client], held: Sequence[Client], whereabouts: Whereabouts
) -> dict[Client, Surroundings]:
    """Return the surroundings of the addresses and networks that a holder has written, and `held`."""
    written_networks, held_networks = by_version(written), by_version(held)
    around: dict[Client, Surroundings] = {}
    for networks in (written_networks if len(held_networks) == 2 else held_networks).values():
        around |= {each: directory.around_networks([each], whereabouts.links) for each in networks}
    if len(held_networks) < 2:
        return around

    # Both IP versions are taken for the same machines, unless something tells the clients of one version
    # apart. Otherwise, a file for one device of an inventory would apply to the IPv6 addresses of all.
    for networks in written_networks.values():
        if len({directory.sources_of(around[each]) for each in networks}) > 1:
            return around
    # For the same reason, a single address is not taken for a whole network.
    if len({any(each.num_addresses > 1 for each in networks) for networks in held_networks.values()}) > 1:
        return around

    # Within each version all are alike, so one example of each shows what the other version adds.
    examples = [min(networks) for networks in held_networks.values()]
    joined = directory.around_networks(examples, whereabouts.links)
    return {
        client: Surroundings(own.client_values | joined.client_values, joined.endpoints)
        for client, own in around.items()
    }


def _stands_for_file(directory: ClientDirectory, file: ShortFile, parts: Sequence[_Part]) -> bool:
    """Tell whether the first part has all clients of a file, apart from machines that are elsewhere now."""
    first, *others = parts
    if sum(len(part.clients) for part in parts) < len(set(file.clients.machines)):
        return False
    listings = set(map(directory.files_with, first.clients))
    parted = (client for part in others for client in part.clients)
    return all(isinstance(client, bytes) and directory.files_with(client) in listings for client in parted)


def _derived(holder: Endpoint | ShortFile, part: _Part, name: str, *, is_whole: bool) -> Endpoint:
    """Return the endpoint for a part that has no document of its own."""
    # Learned and saved policies select these values. Those of a whole file outlast its renaming by the
    # clients, and a change of its clients by the name.
    if isinstance(holder, ShortFile) and is_whole:
        values = [*dict.fromkeys(map(as_text, holder.clients.machines)), file_value(holder.name)]
        own_values = frozenset[str]()
    else:
        values = sorted(map(only_value, part.clients))
        # The directory gives out such a value only once a policy has it, but a command has to try it before.
        own_values = frozenset(values)

    nearest = next(iter(part.key.certain.endpoints), None)
    labels = {**nearest.labels, ENDPOINT_LABEL: nearest.name} if nearest else {}
    labels[CLIENT_LABEL] = ",".join(values)
    if isinstance(holder, Endpoint):
        return part.placed(replace(holder, name=name, labels=labels, document=holder), own_values)
    namespace, deny = (nearest.namespace, nearest.deny) if nearest else ("default", None)
    endpoint = Endpoint(namespace, name, labels, (), deny, file=holder.path, short_file=holder.name)
    return part.placed(endpoint, own_values)


class _Names:
    """Gives out the names for the endpoints without a document."""

    def __init__(self, documents: Iterable[Endpoint], holders: Iterable[Endpoint | ShortFile]) -> None:
        self._of_documents = {HOST_KEY.partition("/")[2], *(document.name for document in documents)}
        self._taken = self._of_documents.union(holder.name for holder in holders)

    def for_file(self, file: ShortFile) -> str:
        """Return the name of a file, with a number behind it if an Endpoint has that name."""
        return self._unused(file.name) if file.name in self._of_documents else file.name

    def for_part(self, holder: Endpoint | ShortFile, differences: frozenset[str]) -> str:
        """Return the name of a holder, followed by that of a file or Endpoint that sets the part apart."""
        wanted = f"{holder.name}-{min(differences)}" if differences else holder.name
        return self._unused(wanted[:_LONGEST_NAME].rstrip("-."))

    def _unused(self, wanted: str) -> str:
        name, numbers = wanted, count(2)
        while name in self._taken:
            name = f"{wanted}-{next(numbers)}"
        self._taken.add(name)
        return name
