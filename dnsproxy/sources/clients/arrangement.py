"""Sorts the clients of Endpoint documents and of short files into endpoints.

The rule is that a machine gets every file that lists it, by an address, a network around it or its MAC
address, and every policy that selects its Endpoint. It may ask for what any of these allows, unless one
denies it. A file with only `deny` leaves all other names open.

A *client* is an address, a network or a MAC address. A *short file* is a policy that lists its own clients,
as `clients: [10.1.0.5]` does. An *Endpoint* is a document that gives some clients a name and labels, by which
policies in long form select them. An *endpoint* is what the proxy and the firewall work with: clients that
share their policies, chains and sets. Each query and each packet belongs to at most one endpoint.

So listing a machine in a further file never takes a file away from it. Three steps see to that, without I/O:

    surroundings.py      finds the files and the Endpoints that are *around* each client
    this file            makes an endpoint of the clients that belong together and have equal surroundings
    rules/selection.py   gives that endpoint the policies of all its surroundings (`StatementFinder`)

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
its own endpoint, and gets the files that list its addresses. Afterwards, other_version.py extends an
endpoint that has only IP addresses to the other IP version of its machines.

No result depends on the order of the files or of their lists. docs/design/clients.md has the reasons.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias
from weakref import WeakValueDictionary

from dnsproxy.rules.clients import as_text, file_value, only_value
from dnsproxy.rules.endpoints import (
    CLIENT_LABEL,
    HOST_KEY,
    MAX_ENDPOINT_NAME,
    Choice,
    Endpoint,
    EndpointTable,
    Surroundings,
)
from dnsproxy.rules.statements import ENDPOINT_LABEL
from dnsproxy.sources.clients.singling import single_out
from dnsproxy.sources.clients.surroundings import ClientDirectory, PolicySources, ShortFile, by_version
from dnsproxy.sources.clients.whereabouts import NOWHERE

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.clients.whereabouts import Link, Sighting, Whereabouts

_LONGEST_NAME: Final = MAX_ENDPOINT_NAME - 10  # of a part, which may still need a number behind it

_Groups: TypeAlias = "frozenset[frozenset[str]] | None"  # those of `Whereabouts.kept_apart` with a client

# Endpoints are compared by identity, so a reload has to yield the same object for an unchanged one.
_endpoints: WeakValueDictionary[Hashable, Endpoint] = WeakValueDictionary()


class Arrangement:
    """The endpoints of all sources, of which the first is the host, before their machines are located.

    The daemon keeps this for as long as the sources stay the same, and asks for a `table` after each move.
    """

    def __init__(self, endpoints: Sequence[Endpoint], stated: Sequence[Statement]) -> None:
        # The files were arranged alone. They know neither the added endpoints, nor where a MAC address is.
        this_host, *others = as_written(endpoints)
        self._written = EndpointTable((), this_host).beside(others)
        self.directory = _directory_of(self._written.endpoints, stated)

    def relevant_part(self, whereabouts: Whereabouts) -> Whereabouts:
        """Return what matters of some whereabouts to these endpoints."""
        return self.directory.relevant_part(whereabouts) if self.directory else NOWHERE

    def table(self, relevant: Whereabouts, machines: frozenset[Client]) -> EndpointTable:
        """Return the endpoints for the `relevant_part` of some whereabouts.

        `machines` are singled out, beside those for which there are policies.
        """
        written, made = _arrange(self._written.endpoints, self.directory, relevant, machines)
        if written == self._written.endpoints and not made:
            return self._written
        # A policy may select one of the new endpoints by its name, so a pod of that name gets another.
        new_keys = {endpoint.key for endpoint in made}
        others = [each.renamed if each.key in new_keys else each for each in written[1:]]
        # The new endpoints come last, so that they take no address from a pod or a container.
        return EndpointTable(others, self._written.host).beside(made)


def with_all_sources(
    endpoints: Sequence[Endpoint],
    stated: Sequence[Statement],
    whereabouts: Whereabouts = NOWHERE,
    machines: frozenset[Client] = frozenset(),
) -> EndpointTable:
    """Return the table of an `Arrangement` that is needed only once."""
    arrangement = Arrangement(endpoints, stated)
    return arrangement.table(arrangement.relevant_part(whereabouts), machines)


def with_short_files(documents: Sequence[Endpoint], stated: Sequence[Statement]) -> list[Endpoint]:
    """Return the endpoints for some documents and policies, as far as the files alone tell."""
    written, made = _arrange(documents, _directory_of(documents, stated), NOWHERE, frozenset())
    return [*written, *made]


def as_written(endpoints: Iterable[Endpoint]) -> list[Endpoint]:
    """Undo the arrangement: return the endpoints as their sources have defined them."""
    return [each.document or each for each in endpoints if not each.is_derived]


def _directory_of(endpoints: Iterable[Endpoint], stated: Sequence[Statement]) -> ClientDirectory | None:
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


def _arrange(
    endpoints: Sequence[Endpoint],
    directory: ClientDirectory | None,
    relevant: Whereabouts,
    machines: frozenset[Client],
) -> tuple[tuple[Endpoint, ...], Sequence[Endpoint]]:
    """Return some endpoints as the short files leave them, and the further endpoints that these need."""
    made: Sequence[Endpoint] = []
    named: Mapping[Client, frozenset[str]] = {}
    if directory is not None:
        replacements, made = _arranger(directory, relevant.links).endpoints(relevant)
        endpoints, named = _replaced(endpoints, replacements), directory.named_clients(relevant)
    replacements, singled = single_out([*endpoints, *made], machines, named)
    return _replaced(endpoints, replacements), [*_replaced(made, replacements), *singled]


def _replaced(
    endpoints: Sequence[Endpoint], replacements: Mapping[Endpoint, Endpoint]
) -> tuple[Endpoint, ...]:
    return tuple(map(replacements.get, endpoints, endpoints))


class _PartKey(NamedTuple):
    """What the clients of one part have in common."""

    certain: PolicySources
    kept_apart: _Groups
    # The other fields are those of a `Choice`.
    by_mac: PolicySources
    present: PolicySources
    was_seen: bool


class _Placement(NamedTuple):
    """What is around a client, and the part that it therefore belongs to."""

    key: _PartKey
    surroundings: Surroundings
    choice: Choice | None


@dataclass
class _Part:
    """Clients of one holder that get the same policies, each with its surroundings."""

    key: _PartKey
    clients: list[Client] = field(default_factory=list)
    surroundings: set[Surroundings] = field(default_factory=set)
    choices: set[Choice] = field(default_factory=set)

    @cached_property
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
            surroundings=_merged(list(self.surroundings), own_values),
            choice=choice,
        )
        content = placed.key, placed.file, placed.document, placed.clients, placed.surroundings, choice
        return _endpoints.setdefault((*content, placed.labels.get(CLIENT_LABEL)), placed)


def _merged(alike: Sequence[Surroundings], own_values: frozenset[str]) -> Surroundings:
    return Surroundings(own_values.union(*(each.client_values for each in alike)), alike[0].endpoints)


class _Holding:
    """The endpoints of one holder. They are made again only if its machines move, or their names change.

    A thread may ask for other whereabouts at the same time, so each memo is read and replaced as a whole.
    """

    def __init__(
        self, directory: ClientDirectory, holder: Endpoint | ShortFile, links: tuple[Link, ...]
    ) -> None:
        self._directory, self._holder, self._links = directory, holder, links
        written = holder.clients.machines if isinstance(holder, ShortFile) else holder.clients
        self._held = [client for client in dict.fromkeys(written) if directory.holders[client] is holder]
        self._macs = [client for client in self._held if isinstance(client, bytes)]
        self._around_addresses = _around_addresses(directory, written, self._held, links)
        self._last_parts: tuple[object, list[_Part]] = None, []
        self._last_endpoints: tuple[object, list[Endpoint]] = None, []
        # If one machine of a long file moves, these two spare the work for the other groups and parts.
        self._last_groups: dict[Hashable, _Placement] = {}
        self._last_derived: dict[str, tuple[_Part, Endpoint]] = {}  # by name

    def endpoints(self, whereabouts: Whereabouts, names: _Names) -> list[Endpoint]:
        """Return an endpoint for each part. If the holder is a document, the first one takes its place."""
        places = list(map(whereabouts.by_mac.get, self._macs)), whereabouts.kept_apart
        known_places, parts = self._last_parts
        if places != known_places:
            _, parts = self._last_parts = places, self._parts(whereabouts)

        chosen_names = names.for_parts(self._holder, parts)
        known, endpoints = self._last_endpoints
        if (places, chosen_names) != known:
            endpoints = self._endpoints_of(parts, chosen_names)
            self._last_endpoints = (places, chosen_names), endpoints
        return endpoints

    def _parts(self, whereabouts: Whereabouts) -> list[_Part]:
        """Return the parts. The first one has the fewest files around it, and keeps the name."""
        placements = self._place_macs(whereabouts)
        for client in self._held:
            if not isinstance(client, bytes):
                groups = _groups_of(client, whereabouts)
                placements[client] = self._placement(self._around_addresses[client], None, groups)
        parts: dict[_PartKey, _Part] = {}
        for client in self._held:
            key, surroundings, choice = placements[client]
            part = parts.get(key) or parts.setdefault(key, _Part(key))
            part.clients.append(client)
            part.surroundings.add(surroundings)
            if choice is not None:
                part.choices.add(choice)
        return sorted(parts.values(), key=lambda part: part.rank(self._directory.block_lists))

    def _place_macs(self, whereabouts: Whereabouts) -> dict[Client, _Placement]:
        """Return what is around each MAC address. That is worked out once for all that are alike."""
        of_unseen: Sequence[Sighting] = ()
        if isinstance(self._holder, Endpoint) and (seen := whereabouts.by_mac.keys() & self._macs):
            # A laptop may answer ARP on one of its links, and send on the other, which then is never seen.
            of_unseen = whereabouts.by_mac[min(seen)]

        alike: dict[tuple[tuple[Sighting, ...], _Groups, Hashable], list[bytes]] = {}
        for mac in self._macs:
            sightings = tuple(whereabouts.by_mac.get(mac, of_unseen))
            traits = sightings, _groups_of(mac, whereabouts), self._directory.kind_of(mac)
            alike.setdefault(traits, []).append(mac)

        placements: dict[Client, _Placement] = {}
        by_group: dict[Hashable, _Placement] = {}
        for (sightings, groups, _), macs in alike.items():
            group = sightings, groups, *macs
            placement = self._last_groups.get(group)
            if placement is None:
                surroundings, choice = self._directory.around_machines(macs, sightings, self._links)
                placement = self._placement(surroundings, choice, groups)
            by_group[group] = placement
            placements |= dict.fromkeys(macs, placement)
        self._last_groups = by_group
        return placements

    def _placement(self, surroundings: Surroundings, choice: Choice | None, groups: _Groups) -> _Placement:
        certain = by_mac = present = self._directory.sources_of(surroundings)
        if choice is not None:
            by_mac, present = map(self._directory.sources_of, (choice.by_mac, choice.present))
        key = _PartKey(certain, groups, by_mac, present, was_seen=choice is None or choice.was_seen)
        return _Placement(key, surroundings, choice)

    def _endpoints_of(self, parts: Sequence[_Part], names: Sequence[str]) -> list[Endpoint]:
        holder, (first, *others) = self._holder, parts
        if isinstance(holder, ShortFile):
            main = _derived(
                holder, first, names[0], is_whole=_stands_for_file(self._directory, holder, parts)
            )
        elif others and not holder.macs:
            # The labels of the document select all its parts, so a policy for this one needs its addresses.
            values = sorted(map(only_value, first.clients))
            labels = {**holder.labels, CLIENT_LABEL: ",".join(values)}
            main = first.placed(replace(holder, labels=labels, document=holder), frozenset(values))
        elif others or first.choices or any(each.client_values for each in first.surroundings):
            main = first.placed(replace(holder, document=holder))
        else:  # No file concerns the document.
            main = holder

        derived = {}
        for part, name in zip(others, names[1:], strict=True):
            known = self._last_derived.get(name)
            if known is None or known[0] != part:
                known = part, _derived(holder, part, name, is_whole=False)
            derived[name] = known
        self._last_derived = derived
        return [main, *(endpoint for _, endpoint in derived.values())]


class _Arranged(NamedTuple):
    """What an `_Arranger` has made for some whereabouts. It knows each holder by its number."""

    whereabouts: Whereabouts
    endpoints: Mapping[int, list[Endpoint]]  # those of each holder, in the order of the numbers
    with_new_names: frozenset[int]  # the holders that have needed a name beside their own


class _Arranger:
    """Makes the endpoints of a directory on a host with some links, for any whereabouts of its machines.

    It starts from its last result. A thread may ask at the same time, so that is replaced as a whole.
    """

    def __init__(self, directory: ClientDirectory, links: tuple[Link, ...]) -> None:
        self._holders = sorted(set(directory.holders.values()), key=_holder_order)
        self._holdings = [_Holding(directory, holder, links) for holder in self._holders]
        numbers = {holder: number for number, holder in enumerate(self._holders)}
        self._numbers = {
            mac: numbers[directory.holders[mac]] for mac in directory.macs & directory.holders.keys()
        }
        self._document_names = {HOST_KEY.partition("/")[2], *(each.name for each in directory.documents)}
        self._written_names = self._document_names.union(holder.name for holder in self._holders)
        self._last: _Arranged | None = None

    def endpoints(self, whereabouts: Whereabouts) -> tuple[dict[Endpoint, Endpoint], list[Endpoint]]:
        """Return what takes the place of each document, and the endpoints without a document."""
        arranged = self._last = self._arranged(self._last, whereabouts)
        replacements, made = {}, []
        for holder, endpoints in zip(self._holders, arranged.endpoints.values(), strict=True):
            if isinstance(holder, ShortFile):
                made += endpoints
            else:
                replacements[holder] = endpoints[0]
                made += endpoints[1:]
        return replacements, made

    def _arranged(self, last: _Arranged | None, whereabouts: Whereabouts) -> _Arranged:
        endpoints = dict(last.endpoints) if last else {}
        names, with_new_names = _Names(self._document_names, self._written_names), set()
        for number in self._concerned(last, whereabouts):
            main, *others = endpoints[number] = self._holdings[number].endpoints(whereabouts, names)
            if others or main.name != self._holders[number].name:
                with_new_names.add(number)
        return _Arranged(whereabouts, endpoints, frozenset(with_new_names))

    def _concerned(self, last: _Arranged | None, whereabouts: Whereabouts) -> Iterable[int]:
        """Return the holders that may have other endpoints than in the last result, in their order."""
        if last is None or last.whereabouts.kept_apart != whereabouts.kept_apart:
            return range(len(self._holders))
        moved_macs = {mac for mac, _ in last.whereabouts.sightings ^ whereabouts.sightings}
        with_moves = {self._numbers[mac] for mac in moved_macs if mac in self._numbers}
        # New names are given out in turn, so a part that comes or goes may rename that of another holder.
        return sorted(with_moves | last.with_new_names)


# Each of the two directories is arranged for the files alone, and for the links of this host.
_arranger: Final = lru_cache(4)(_Arranger)


def _groups_of(client: Client, whereabouts: Whereabouts) -> _Groups:
    return whereabouts.groups_of.get(as_text(client)) if whereabouts.kept_apart else None


def _holder_order(holder: Endpoint | ShortFile) -> tuple[str, str]:
    return holder.name, holder.key if isinstance(holder, Endpoint) else ""


def _around_addresses(
    directory: ClientDirectory, written: Sequence[Client], held: Sequence[Client], links: Sequence[Link]
) -> dict[Client, Surroundings]:
    """Return the surroundings of the addresses and networks that a holder has written, and `held`."""
    written_networks, held_networks = by_version(written), by_version(held)
    around: dict[Client, Surroundings] = {}
    for networks in (written_networks if len(held_networks) == 2 else held_networks).values():
        around |= {each: directory.around_networks([each], links) for each in networks}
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
    joined = directory.around_networks(examples, links)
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

    def __init__(self, of_documents: Container[str], written: Iterable[str]) -> None:
        self._of_documents = of_documents
        self._taken = set(written)  # Each file and each document keeps its name to itself.
        self._numbers: dict[str, Iterator[int]] = {}  # those that are still to be tried behind each name

    def for_parts(self, holder: Endpoint | ShortFile, parts: Sequence[_Part]) -> list[str]:
        """Return the names of a holder's parts.

        The first has that of the holder, with a number behind it if an Endpoint has the name of a file. In
        the others, it is followed by the name of a file or Endpoint that sets the part apart.
        """
        is_taken = isinstance(holder, ShortFile) and holder.name in self._of_documents
        names = [self._unused(holder.name) if is_taken else holder.name]
        for part in parts[1:]:
            differences = part.names - parts[0].names
            wanted = f"{holder.name}-{min(differences)}" if differences else holder.name
            names.append(self._unused(wanted[:_LONGEST_NAME].rstrip("-.")))
        return names

    def _unused(self, wanted: str) -> str:
        name, numbers = wanted, self._numbers.setdefault(wanted, count(2))
        while name in self._taken:
            name = f"{wanted}-{next(numbers)}"
        self._taken.add(name)
        return name
