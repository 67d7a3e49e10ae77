"""Finds the short files and the Endpoint documents that are *around* a client. It gets their policies.

A file is around the clients that it lists, and around all that lies inside its networks. Of the Endpoints
that contain a client of a file, only the narrowest is around it. A client of an Endpoint document has no
other Endpoint around it.

For example, lan.yaml lists 10.1.0.0/24, and tv.yaml lists 10.1.0.5. The Endpoint `home` has 10.1.0.0/16. All
three are around 10.1.0.5, so it gets both files, and the policies that select `home`. If an Endpoint `tv` has
10.1.0.5 itself, both files still apply, but `tv` takes the place of `home`. arrangement.py defines the words.

The files around a client are recorded as values of the label `reserved:client`: `file:lan` and `10.1.0.0/24`
for the first one above. Learned and saved policies select by these values too.

A MAC address lies in the networks of the link on which it was last seen, and its machine cannot get out of
those by taking another address. So they are *certain*. What is around the addresses that the machine has
now is only *chosen*:

    the link is 192.168.1.0/24        ads.yaml lists 192.168.1.0/24       certain
    the machine has 192.168.1.5       office.yaml lists 192.168.1.0/28    chosen

rules/selection.py gives a machine both, unless it is restricted by its MAC address. Then the chosen policies
only add their restrictions. A machine that was never seen may turn up anywhere, so every link restricts it.
One that is on several links, as on a trunk, has around it all that it would have on each of them.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache, lru_cache
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules.clients import (
    addition_value,
    as_text,
    enclosing,
    file_value,
    machine_value,
    named_machines,
    narrowest,
    only_value,
    prefix_lengths,
)
from dnsproxy.rules.endpoints import Choice, Surroundings
from dnsproxy.sources.clients.whereabouts import Sighting, Whereabouts, prefixes_of

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence

    from dnsproxy.rules.clients import Client, Clients
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.sources.clients.whereabouts import Link
    from dnsproxy.wire.addresses import Network

_EVERYBODY: Final = ip_network("0.0.0.0/0"), ip_network("::/0")
_ADDRESSES_OF_NAMED_MAC: Final = 4  # Each gets an endpoint, and a machine can take any number of them.


class ShortFile(NamedTuple):
    """A policy in short form, without its entries. So an edit of those leaves the endpoints alone."""

    name: str
    path: str
    clients: Clients
    only_denies: bool


class PolicySources(NamedTuple):
    """What gives the clients in some surroundings their policies. Equal sources mean equal policies."""

    files: frozenset[str]  # by name
    endpoints: tuple[Endpoint, ...]
    selectors: frozenset[frozenset[str]]  # those that name one of the clients, each as its values

    @property
    def names(self) -> frozenset[str]:
        """The names of the files and the Endpoints."""
        return self.files.union(endpoint.name for endpoint in self.endpoints)


class ClientDirectory:
    """Knows who has each client. `selectors` has the values of each term on the label `reserved:client`."""

    def __init__(
        self, documents: Sequence[Endpoint], files: Sequence[ShortFile], selectors: frozenset[frozenset[str]]
    ) -> None:
        self.documents = documents
        machines = (each for each in documents if not (each.is_local or each.is_host))
        self._owners = {client: each for each in machines for client in (*each.prefixes, *each.macs)}
        self._files: dict[Client, list[ShortFile]] = {}  # those that list exactly this client
        for file in files:
            for client in dict.fromkeys(file.clients.machines):
                self._files.setdefault(client, []).append(file)
        shortest_files = _shortest_files(files)
        self.holders: dict[Client, Endpoint | ShortFile] = {**shortest_files, **self._owners}
        self._lengths = prefix_lengths(self.holders)
        self.block_lists = frozenset(file.name for file in files if file.only_denies)

        self.named_machines = named_machines(selectors)
        # These MAC addresses have to be located. A policy may name one that no file lists any more.
        self.macs = frozenset(
            each for each in (*self.holders, *self.named_machines) if isinstance(each, bytes)
        )
        self._selectors: dict[str, list[frozenset[str]]] = {}  # by each of their values
        for selector in selectors:
            for value in selector:
                self._selectors.setdefault(value, []).append(selector)

        # These are the values of `reserved:client` that each client gives to all that lies inside it.
        self._values: dict[Client, set[str]] = {}
        for client, listing in self._files.items():
            self._values[client] = {as_text(client), *(file_value(file.name) for file in listing)}
        if selectors:
            self._share_named_clients(shortest_files)
            for client, listing in self._files.items():
                self._values[client] |= self._selectors.keys() & {
                    addition_value(file.name) for file in listing
                }
            for client in self.holders:
                if (value := only_value(client)) in self._selectors:
                    self._values.setdefault(client, set()).add(value)

        # All that a document has beside a MAC address counts as one machine.
        self._of_documents = {
            each: self._around(each.clients, owners_of=())._replace(endpoints=(each,))
            for each in set(self._owners.values())
            if each.macs
        }
        self._kinds: dict[bytes, Hashable] = {}  # the results of `kind_of`

    def _share_named_clients(self, shortest_files: Mapping[Client, ShortFile]) -> None:
        """Give a policy that names a client to the others of its file too, if the files treat them alike.

        A learned policy names the clients that its file had at the time. One that was added since must not be
        free.
        """
        groups: dict[Hashable, list[Client]] = {}
        # Added endpoints do not count, since they come and go without an edit that could be refused.
        in_files = {client: owner for client, owner in self._owners.items() if owner.source == "files"}
        for client, file in shortest_files.items():
            claim = narrowest(client, in_files, self._lengths)
            owner, files = in_files[claim] if claim else None, self._around([client], owners_of=()).files
            groups.setdefault((file.name, files, owner, claim == client), []).append(client)
        for members in groups.values():
            texts = sorted(map(as_text, members))
            # One named client is enough for each selector, and a file may have thousands.
            examples = {selector: text for text in texts for selector in self._selectors.get(text, ())}
            for client in members:
                self._values[client].update(examples.values())

    def files_with(self, client: Client) -> frozenset[str]:
        """Return the names of the files that list exactly this client."""
        return frozenset(file.name for file in self._files.get(client, ()))

    def sources_of(self, surroundings: Surroundings) -> PolicySources:
        """Return what gives policies to the clients in some surroundings."""
        values = surroundings.client_values
        selectors = (selector for value in values for selector in self._selectors.get(value, ()))
        return PolicySources(surroundings.files, surroundings.endpoints, frozenset(selectors))

    def around_networks(self, networks: Sequence[Network], links: Iterable[Link]) -> Surroundings:
        """Return what is around some networks that have the same holder, and count as the same machines."""
        # A policy that covers the IPv4 of a link covers its IPv6 too.
        in_ipv6 = [network for network in networks if network.version == 6]
        links_to_try = links if in_ipv6 else ()
        of_links = [link.ipv4 for link in links_to_try if link.ipv4 and any(map(link.has, in_ipv6))]
        owned = networks if len(in_ipv6) < len(networks) else [*networks, *of_links]
        document = self._owners.get(networks[0])
        if document is None:
            return self._around([*networks, *of_links], owners_of=owned)
        around = self._around([*networks, *of_links], owners_of=networks[:1])
        return _within(self._of_documents[document], around) if document.macs else around

    def around_macs(self, macs: Sequence[bytes]) -> Surroundings:
        """Return what is around some MAC addresses of one holder, wherever they are."""
        if document := self._owners.get(macs[0]):
            return self._of_documents[document]
        return self._around(macs, owners_of=())

    def kind_of(self, mac: bytes) -> Hashable:
        """Return a value that MAC addresses share if they get the same policies in the same place."""
        if (kind := self._kinds.get(mac)) is None:
            kind = self._kinds[mac] = self._owners.get(mac) or self.sources_of(self.around_macs([mac]))
        return kind

    def around_machines(
        self, macs: Sequence[bytes], sightings: Sequence[Sighting], links: tuple[Link, ...]
    ) -> tuple[Surroundings, Choice | None]:
        """Return what is certainly around some MAC addresses, and what their addresses change about that.

        They are of one holder and of one kind, and all have these sightings.
        """
        places = list(map(self._around_sighting, sightings)) or [_around_any_link(self, links)]
        by_mac = self.around_macs(macs)
        certain = _within(by_mac, _united([certain for certain, _ in places]))
        present = _within(by_mac, _united([present for _, present in places]))
        if self.sources_of(present) == self.sources_of(certain):
            return certain, None
        return certain, Choice(by_mac=by_mac, present=present, was_seen=bool(sightings))

    def sources_at(self, mac: bytes, sighting: Sighting) -> PolicySources:
        """Return what would give policies to a MAC address if it had only one of its sightings."""
        _, present = self._around_sighting(sighting)
        return self.sources_of(_within(self.around_macs([mac]), present))

    def _around_sighting(self, sighting: Sighting) -> tuple[Surroundings, Surroundings]:
        return self.around_place([*_EVERYBODY, *sighting.link.networks], sighting.addresses)

    def around_place(
        self, unavoidable: Sequence[Network], chosen: Collection[Network]
    ) -> tuple[Surroundings, Surroundings]:
        """Return what is around any machine in some networks, without and with those that it has chosen."""
        certain = self._around(unavoidable, owners_of=unavoidable)
        if not chosen:
            return certain, certain
        # The Endpoint of an address replaces that of the link, as it would without the MAC address.
        versions = {network.version for network in chosen}
        owned = [*chosen, *(network for network in unavoidable if network.version not in versions)]
        present = self._around([*unavoidable, *chosen], owners_of=owned)
        # What was saved for one of its addresses counts like a file for that address.
        saved = map(machine_value, self.named_machines.intersection(chosen))
        return certain, present._replace(client_values=present.client_values.union(saved))

    def relevant_part(self, whereabouts: Whereabouts) -> Whereabouts:
        """Return whereabouts that stay equal for as long as every machine has the same surroundings."""
        sightings = set()
        around_link = cache(lambda link: set(enclosing(link.networks, self._lengths)))
        for mac, (link, addresses) in whereabouts.sightings:
            if mac in self.holders:
                known = (narrowest(address, self.holders, self._lengths) for address in addresses)
                chosen = frozenset(each for each in known if each and each not in around_link(link))
                chosen |= addresses & self.named_machines
                sightings.add((mac, Sighting(link, chosen)))
            elif mac in self.macs:
                in_ipv4 = sorted(address for address in addresses if address.version == 4)
                sightings.add((mac, Sighting(link, frozenset(in_ipv4[:_ADDRESSES_OF_NAMED_MAC]))))
        return replace(whereabouts, sightings=frozenset(sightings))

    def named_clients(self, relevant: Whereabouts) -> dict[Client, frozenset[str]]:
        """Return the machines that policies name, each with the values by which they select it.

        A MAC address that nobody lists stands for the IPv4 addresses that it has in the `relevant_part`.
        """
        values = {machine: frozenset([machine_value(machine)]) for machine in self.named_machines}
        for mac, sighting in relevant.sightings:
            if mac not in self.holders:
                for address in sighting.addresses:
                    values[address] = values.get(address, frozenset()) | values[mac]
        return values

    def _around(self, clients: Iterable[Client], *, owners_of: Iterable[Client]) -> Surroundings:
        """Return the files around some clients, and the Endpoints that have those of `owners_of`."""
        values: set[str] = set()
        for each in enclosing(clients, self._lengths):
            values.update(self._values.get(each, ()))

        claims = {claim for client in owners_of if (claim := narrowest(client, self._owners, self._lengths))}
        # An Endpoint that has a machine in one IP version replaces a wider one in the other version too.
        claims = (claims - self._replaced(claims)) or claims
        endpoints = sorted({self._owners[claim] for claim in claims}, key=lambda endpoint: endpoint.key)
        return Surroundings(frozenset(values), tuple(endpoints))

    def _replaced(self, claims: Iterable[Client]) -> set[Network]:
        """Return the claims of `everybody`, and of each Endpoint around another one of the other version."""
        networks = by_version(claims)
        replaced: set[Network] = set(_EVERYBODY)
        for version, own in networks.items():
            outer_endpoints = set()
            for inner in networks.get(4 if version == 6 else 6, ()):
                around = set(map(self._owners.get, enclosing([inner], self._lengths)))
                outer_endpoints |= around - {self._owners[inner]}
            replaced.update(claim for claim in own if self._owners[claim] in outer_endpoints)
        return replaced


@lru_cache(2)  # This walks all links, and is the same for every machine.
def _around_any_link(
    directory: ClientDirectory, links: tuple[Link, ...]
) -> tuple[Surroundings, Surroundings]:
    """Return `around_place` for a machine that was never seen."""
    unavoidable = [*_EVERYBODY, *links[0].networks] if len(links) == 1 else _EVERYBODY
    return directory.around_place(unavoidable, prefixes_of(links))


def _within(own: Surroundings, place: Surroundings) -> Surroundings:
    """Return what is around a client in some place. A document of its own replaces the Endpoints there."""
    return Surroundings(own.client_values | place.client_values, own.endpoints or place.endpoints)


def _united(several: Sequence[Surroundings]) -> Surroundings:
    if len(several) == 1:
        return several[0]
    values: set[str] = set()
    endpoints: set[Endpoint] = set()
    for surroundings in several:
        values.update(surroundings.client_values)
        endpoints.update(surroundings.endpoints)
    return Surroundings(frozenset(values), tuple(sorted(endpoints, key=lambda endpoint: endpoint.key)))


def by_version(clients: Iterable[Client]) -> dict[int, list[Network]]:
    """Return the networks among some clients by their IP version."""
    networks: dict[int, list[Network]] = {}
    for client in clients:
        if not isinstance(client, bytes):
            networks.setdefault(client.version, []).append(client)
    return networks


def _shortest_files(files: Iterable[ShortFile]) -> dict[Client, ShortFile]:
    """Return for each client the shortest file that lists it, since that says the most about it."""
    ranks: dict[Client, tuple[int, bool, int, str]] = {}
    shortest: dict[Client, ShortFile] = {}
    for file in files:
        clients = dict.fromkeys(file.clients.machines)
        networks = by_version(clients)
        for client in clients:
            # Addresses count by IP version, so that a file with both addresses of a device keeps both.
            length = len(clients) if isinstance(client, bytes) else len(networks[client.version])
            rank = length, file.only_denies, -len(clients), file.name
            if client not in ranks or rank < ranks[client]:
                ranks[client], shortest[client] = rank, file
    return shortest
