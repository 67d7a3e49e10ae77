"""Makes the policy of an endpoint that has only IP addresses hold in the other IP version too.

A device that is listed by its IPv4 address would get out over IPv6, as a part of a network such as
`everybody`. So would one that has taken a new IPv6 address. Such an endpoint is *exposed*. It gets these:

1. If it has the whole IPv4 network of a link, it *covers* that link, and gets the link's IPv6 networks. So a
   new machine there is restricted from its first packet.
2. The neighbour table tells which machine has one of its addresses, and it gets that MAC address. This is
   only a guess. So if an IPv4 address has led to it, it decides only in IPv6.

A machine that is singled out (singling.py) gets its MAC address too, or its grants would hold in only
one IP version. That moves none of its addresses from stricter policies to its own.

A MAC address proves nothing if it stands for several machines, as that of a repeater or a router does, and a
tunnel has none. If the other IP version reaches such a place too, `status` reports that (version_gaps.py).
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import cache
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.rules.clients import enclosing, prefix_lengths
from dnsproxy.rules.compiled import version_of
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.rules.successions import owner_of_network
from dnsproxy.sources.clients.version_gaps import GapFinder, allows_more
from dnsproxy.sources.clients.whereabouts import prefixes_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from dnsproxy.linux.routes import InsideRoute
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.selection import Selection
    from dnsproxy.sources.clients.whereabouts import Link
    from dnsproxy.wire.addresses import Network

_Owners: TypeAlias = "Mapping[bytes, Endpoint | None]"  # the endpoint of each address of one MAC address

_ALL_OF_IPV6: Final = ip_network("::/0")


class Additions(NamedTuple):
    """What an exposed endpoint gets beside its own clients."""

    macs: tuple[bytes, ...] = ()
    networks: tuple[Network, ...] = ()

    def given_to(self, endpoint: Endpoint) -> Endpoint:
        """Return an endpoint with these clients too."""
        return replace(
            endpoint,
            prefixes=(*endpoint.prefixes, *self.networks),
            macs=(*endpoint.macs, *self.macs),
            found_macs=self.macs,
            found_networks=self.networks,
        )


class FoundMachines(NamedTuple):
    """What the links, the routes and the neighbour table say about the exposed endpoints."""

    additions: Mapping[Endpoint, Additions] = {}
    gaps: Mapping[str, str] = {}  # by the key of an endpoint, why it lacks its policy in the other IP version
    bindings: Mapping[bytes, bytes] = {}  # the addresses that have led to a MAC address, each with that one
    suspects: Mapping[bytes, tuple[bytes, ...]] = {}  # the addresses of each MAC address that looks shared


class _Basis(NamedTuple):
    """All that an `Exposure` depends on. A machine that is listed by its MAC address can move without it."""

    by_address: Sequence[Endpoint]  # those with IP addresses, also if these are all singled out now
    host: Endpoint
    listed_macs: set[bytes]
    policy: Policy  # Its grants and timed audits change in place, so no exposure may depend on those.
    versions: frozenset[int]
    links: tuple[Link, ...]

    @classmethod
    def of(
        cls, table: EndpointTable, policy: Policy, versions: Iterable[int], links: Iterable[Link]
    ) -> _Basis:
        """Return the part of some rules that matters here."""
        by_address = [each for each in table.endpoints if each.prefixes or each.singled_out]
        listed_macs: set[bytes] = set()
        for endpoint in table.endpoints:
            listed_macs.update(endpoint.macs)
        return cls(by_address, table.host, listed_macs, policy, frozenset(versions), tuple(links))


class _Guess(NamedTuple):
    """What the addresses of one MAC address say about it."""

    owner: Endpoint | None = None  # the exposed endpoint that gets it
    bindings: Mapping[bytes, bytes] = {}  # its share of those in `FoundMachines`
    gaps: Mapping[str, str] = {}  # the same
    is_suspect: bool = False  # It has an address of an exposed endpoint, but looks shared.


class Exposure:
    """The exposed `endpoints` of a table, on a host that has addresses of some IP `versions`."""

    def __init__(
        self, table: EndpointTable, policy: Policy, versions: Collection[int], links: Iterable[Link]
    ) -> None:
        basis = self._basis = _Basis.of(table, policy, versions, links)
        table = self._table = EndpointTable(basis.by_address, basis.host)
        self._rules_of = policy.selection
        self.owner_of = table.find
        self._escapes = cache(_would_escape)  # Many endpoints have the same policies.
        # These are the policies of the networks into which a machine can slip, by IP version.
        self._of_networks: dict[int, set[Selection]] = {version: set() for version in versions}
        for endpoint in table.endpoints:
            for version in endpoint.versions if endpoint.is_wide else ():
                self._of_networks.get(version, set()).add(policy.selection(endpoint))
        machines = [each for each in table.endpoints if not (each.managed or each.is_local or each.is_host)]
        self.endpoints = set(filter(self._is_exposed, machines))

        self._covering: dict[Network, Endpoint] = {}  # the endpoint that gets each IPv6 prefix of a link
        covered_links = [link for link in basis.links if self._cover(link)]
        # The other endpoints on these links must not lose their IPv6 there, even if they are free.
        self._on_covered_links = _on_links(machines, covered_links)
        self.endpoints |= self._on_covered_links
        # These machines need their MAC addresses only for their grants and saved names.
        self._only_singled_out: set[Endpoint] = set()
        self._add_singled_out(machines)
        self._gap_finder = GapFinder(table, policy, self.endpoints, self._covering)
        # These are the last results of `_guess`, by its arguments. An arrival changes only one of them.
        self._guesses: dict[tuple[bytes, tuple[bytes, ...], bool], _Guess] = {}

    def holds_for(
        self, table: EndpointTable, policy: Policy, versions: Collection[int], links: Iterable[Link]
    ) -> bool:
        """Tell whether these arguments would make the same exposure."""
        return _Basis.of(table, policy, versions, links) == self._basis

    def _is_exposed(self, endpoint: Endpoint) -> bool:
        versions = []
        if _ALL_OF_IPV6 not in endpoint.claims:  # A machine can take a new IPv6 address at any time.
            versions.append(6)
        if 4 not in endpoint.versions:
            versions.append(4)
        own = self._rules_of(endpoint)
        others = (other for version in versions for other in self._of_networks.get(version, ()))
        return bool(endpoint.prefixes) and any(self._escapes(other, own) for other in others)

    def _add_singled_out(self, machines: Sequence[Endpoint]) -> None:
        """Expose the machines that are singled out by an address, if the other IP version is in use."""
        singled_out = [each for each in machines if each.origin and each.prefixes]
        if not singled_out:
            return
        listed_versions = {prefix.version for each in machines for prefix in each.prefixes}
        if len(listed_versions.intersection(self._of_networks)) < 2:
            return
        for endpoint in singled_out:
            origin = self._table.claims.get(endpoint.origin, endpoint)
            further = self._rules_of(endpoint).beyond(self._rules_of(origin))
            if origin not in self.endpoints and not any(statement.refuses for statement in further):
                self._only_singled_out.add(endpoint)
            self.endpoints.add(endpoint)

    def _cover(self, link: Link) -> bool:
        """Give a link's IPv6 networks to the exposed endpoint with all of its IPv4; False if it gets none."""
        owner = owner_of_network(self._table, link.ipv4) if link.ipv4 else None
        if owner is None or owner not in self.endpoints:
            return False
        is_covered = False
        for prefix in link.ipv6:
            wider = None if prefix in self._table.claims else owner_of_network(self._table, prefix)
            if wider and wider is not owner and _gives_way(self._rules_of(wider), self._rules_of(owner)):
                self._covering[prefix] = owner
                is_covered = True
        return is_covered

    def machines(
        self,
        neighbours: Mapping[bytes, bytes],
        routes: Sequence[InsideRoute] = (),
        *,
        remembered: Mapping[bytes, bytes],
        shared: Collection[bytes] = (),
    ) -> FoundMachines:
        """Return what the endpoints get. `neighbours` has the MAC address of each packed address.

        `remembered` has the same for addresses that the kernel may have forgotten, although their machines
        are busy in the other IP version. `shared` are the MAC addresses that are known to prove nothing.
        """
        by_mac: dict[bytes, list[bytes]] = defaultdict(list)
        known = {**remembered, **neighbours}
        for address, mac in known.items():
            by_mac[mac].append(address)

        gateways = {route.gateway for route in routes}
        macs: dict[Endpoint, list[bytes]] = defaultdict(list)
        bindings: dict[bytes, bytes] = {}
        suspects: dict[bytes, tuple[bytes, ...]] = {}
        gaps: dict[str, str] = {}
        last_guesses, guesses = self._guesses, {}
        for mac in sorted(by_mac.keys() - self._basis.listed_macs):
            addresses = tuple(by_mac[mac])
            facts = mac, addresses, mac not in shared and gateways.isdisjoint(addresses)
            guess = guesses[facts] = last_guesses.get(facts) or self._guess(*facts)
            if guess.owner:
                macs[guess.owner].append(mac)
                bindings |= guess.bindings
                gaps |= guess.gaps
            elif guess.is_suspect:
                suspects[mac] = tuple(address for address in addresses if address in neighbours)
        self._guesses = guesses

        additions = {endpoint: Additions(tuple(found)) for endpoint, found in macs.items()}
        for prefix, owner in self._covering.items():
            so_far = additions.get(owner, Additions())
            additions[owner] = so_far._replace(networks=(*so_far.networks, prefix))

        gaps |= self._gap_finder.gaps(suspects, routes, known)
        return FoundMachines(additions, gaps, bindings, suspects)

    def _guess(self, mac: bytes, addresses: Iterable[bytes], may_be_single: bool) -> _Guess:
        """Find the endpoint of a MAC address. That of a router or a repeater is known not to be single."""
        owners = {address: self._table.find(address) for address in addresses}
        endpoint = self._only_owner(owners) if may_be_single else None
        if endpoint is None:
            return _Guess(is_suspect=not self.endpoints.isdisjoint(owners.values()))
        bindings = {address: mac for address, owner in owners.items() if owner is endpoint}
        taken_from = {(endpoint, owner) for owner in owners.values() if owner}
        return _Guess(endpoint, bindings, self._gap_finder.lost_denials(taken_from))

    def _only_owner(self, owners: _Owners) -> Endpoint | None:
        """Return the exposed endpoint of a MAC address, if that belongs to a single machine."""
        in_ipv4 = [owner for address, owner in owners.items() if version_of(address) == 4]
        in_ipv6 = {owner for address, owner in owners.items() if owner and version_of(address) == 6}
        # One machine has many IPv6 addresses, but IPv4 addresses of two endpoints are a sign of two machines.
        if len(set(in_ipv4)) > 1:
            return None

        # An IPv4 address says the most, since a machine has only one.
        candidates = [*in_ipv4[:1], *sorted(in_ipv6, key=lambda each: each.key)]
        for endpoint in candidates:
            if endpoint not in self.endpoints:
                continue
            if in_ipv4 and in_ipv4[0] is not endpoint and (len(in_ipv4) > 1 or 4 in endpoint.versions):
                continue
            others = {owner for owner in owners.values() if owner and owner is not endpoint}
            if all(self._may_take(endpoint, other) for other in others):
                return endpoint
        return None

    def _may_take(self, endpoint: Endpoint, other: Endpoint) -> bool:
        """Tell whether an endpoint may take over the addresses that its machine has in another one."""
        own, of_other = self._rules_of(endpoint), self._rules_of(other)
        if endpoint.origin and other.family == endpoint.origin:
            return True
        if endpoint in self._only_singled_out:
            return not _has_more(of_other, own)
        if other.is_wide:
            return endpoint in self._on_covered_links or _gives_way(of_other, own)
        # An inventory may have both addresses of a device, and a file for that device only one of them.
        return other.is_derived and _has_more(own, of_other) and not _has_more(of_other, own)


def with_additions(table: EndpointTable, completed: Mapping[Endpoint, Endpoint]) -> EndpointTable:
    """Return a table in which some endpoints are replaced by the same ones with their `Additions`."""
    if not completed:
        return table
    return EndpointTable([completed.get(each, each) for each in table.endpoints], table.host)


def _on_links(endpoints: Iterable[Endpoint], links: Iterable[Link]) -> set[Endpoint]:
    """Return the endpoints that have an address or a network on one of some links."""
    networks = set(prefixes_of(links))
    lengths = prefix_lengths(networks)
    return {each for each in endpoints if not networks.isdisjoint(enclosing(each.prefixes, lengths))}


def _has_more(selection: Selection, other: Selection) -> bool:
    """Tell whether a selection has a policy that the other lacks."""
    return bool(selection.beyond(other)) or (selection.is_enforced and not other.is_enforced)


def _gives_way(network: Selection, own: Selection) -> bool:
    """Tell whether the policies of a network give way to those of a machine in it."""
    if not own.enforces_nothing or not network.beyond(own):
        return True
    # A mere guess must not free a machine, or put it into audit mode.
    return not network.is_enforced and (own.restricted or not network.deciding)


def _would_escape(network: Selection, own: Selection) -> bool:
    """Tell whether a machine would miss its own policies in a network."""
    # An audit counts too, or its record would lack what the machine needs over the other IP version.
    return (_has_more(own, network) or allows_more(network, own)) and _gives_way(network, own)
