"""What an edit has changed in the documents: the owners of clients, and the entries of policies."""

from __future__ import annotations

from ipaddress import ip_network
from itertools import chain, product
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.rules.allowing import name_entries
from dnsproxy.rules.grants import port_ranges
from dnsproxy.rules.peers import Rule

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.rules.peers import Access
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement
    from dnsproxy.wire.addresses import Network

_EVERYBODY: Final = ip_network("0.0.0.0/0")


def successions(old: EndpointTable, new: EndpointTable) -> dict[Endpoint | None, set[Endpoint | None]]:
    """Return the new endpoints that get the clients of each old endpoint. None stands for no endpoint."""
    successors: dict[Endpoint | None, set[Endpoint | None]] = {}
    for endpoint in old.endpoints:
        successors[endpoint] = set(_owners(endpoint, old, new))
    for endpoint in new.endpoints:
        for former in _owners(endpoint, new, old):
            successors.setdefault(former, set()).add(endpoint)
    return successors


def _owners(endpoint: Endpoint, own: EndpointTable, other: EndpointTable) -> Iterator[Endpoint | None]:
    """Yield the endpoints of the `other` table that have clients of an endpoint."""
    if endpoint.key in other.claims:
        yield other.claims[endpoint.key]
    if endpoint.is_local:
        for unit in endpoint.units:
            yield other.of_unit(unit) or other.host
        for uid in endpoint.uids:
            yield next((each for each in other.local if uid in each.uids), other.host)
        return
    for prefix in endpoint.prefixes:
        yield _owner_of_network(other, prefix)
    for mac in endpoint.macs:
        if mac in other.claims:
            yield other.claims[mac]
        elif addresses := own.neighbours_of(endpoint):
            yield from map(other.find, addresses)
        else:
            yield other.claims.get(_EVERYBODY)


def _owner_of_network(table: EndpointTable, network: Network) -> Endpoint | None:
    if network.num_addresses == 1 and network not in table.claims:
        return table.find(network.network_address.packed)  # This knows the host and MAC addresses too.
    while network.prefixlen and network not in table.claims:
        network = network.supernet()
    return table.claims.get(network)


class Entry(NamedTuple):
    """An entry of a policy. Without a `pattern`, the entry is about addresses."""

    rule: Rule
    pattern: Pattern | None = None
    denies: bool = False


class Edits:
    """Compares statements by the effect of their entries, and not by their places."""

    def __init__(self) -> None:
        self._allowing, self._denying = _Entries(_allowing_entries), _Entries(_denying_entries)

    def narrowing(self, old: Iterable[Statement], new: Iterable[Statement]) -> list[Entry]:
        """Return the allowing entries that were removed or changed, and the denying ones that were added."""
        return list(dict.fromkeys(chain(self._allowing.only_in(old, new), self._denying.only_in(new, old))))

    def of_idle_selectors(self, old: Policy, new: Policy) -> Iterator[list[Rule]]:
        """Yield, for each selector without endpoints, the edits that a later endpoint could suffer from."""
        old_groups, new_groups = _by_selector(old), _by_selector(new)
        for selector in old_groups | new_groups:
            before, after = old_groups.get(selector, []), new_groups.get(selector, [])
            policy, first = (old, before[0]) if before else (new, after[0])
            if policy.selected_by(first):
                continue
            rules = [entry.rule for entry in self.narrowing(before, after)]
            is_freed = _enforces(before) and not after
            if is_freed or (_enforces(after) and not _enforces(before)):
                place = first.place
                rules.append(Rule(first.title, place.path, "", place.file, place.line, cnames=False))
            yield rules


def _by_selector(policy: Policy) -> dict[Hashable, list[Statement]]:
    groups: dict[Hashable, list[Statement]] = {}
    for statement in policy.statements:
        terms = frozenset((term.key, term.operator, *(term.values or ())) for term in statement.requirements)
        groups.setdefault((statement.source, statement.namespace, terms), []).append(statement)
    return groups


def _enforces(statements: Iterable[Statement]) -> bool:
    return any(statement.enforces for statement in statements)


class _Entries:
    """One kind of entries, by their meaning. A long list that many endpoints share is compared only once."""

    def __init__(self, read: Callable[[Statement], Iterable[tuple[Hashable, Entry]]]) -> None:
        self._read = read
        self._entries: dict[Statement, dict[Hashable, Entry]] = {}
        self._missing: dict[tuple[Statement, Statement], list[Hashable]] = {}

    def only_in(self, statements: Iterable[Statement], others: Iterable[Statement]) -> Iterator[Entry]:
        """Yield the entries of some statements that none of the other statements has."""
        by_size = sorted(others, key=lambda other: -len(self._entries_of(other)))
        for statement in statements:
            entries = self._entries_of(statement)
            meanings = self._missing_in(by_size[0], statement) if by_size else list(entries)
            for other in map(self._entries_of, by_size[1:]):
                meanings = [meaning for meaning in meanings if meaning not in other]
            yield from (entries[meaning] for meaning in meanings)

    def _missing_in(self, other: Statement, statement: Statement) -> list[Hashable]:
        if (other, statement) not in self._missing:
            known, own = self._entries_of(other), self._entries_of(statement)
            self._missing[other, statement] = [meaning for meaning in own if meaning not in known]
        return self._missing[other, statement]

    def _entries_of(self, statement: Statement) -> dict[Hashable, Entry]:
        if statement not in self._entries:
            self._entries[statement] = dict(self._read(statement))
        return self._entries[statement]


def _allowing_entries(statement: Statement) -> Iterator[tuple[Hashable, Entry]]:
    for dns in statement.dns_rules:
        for pattern, rule in dns.names or ():
            yield (pattern.text, dns.peers, dns.ports, rule.cnames, rule.no_cnames), Entry(rule, pattern)
        first = dns.names[0][1] if dns.names else dns.everything
        if first is not None and dns.ports is not None:  # The rule also chooses DNS servers.
            yield (dns.peers, dns.ports, dns.names is None), Entry(first)
    for pattern, grant in statement.grants:
        options = grant.sets, grant.cidrs, grant.check, grant.server_names, grant.follow, grant.rule.cnames
        yield (pattern.text, port_ranges(grant), *options), Entry(grant.rule, pattern)
    yield from _address_meanings(statement.opened + statement.checked, denies=False)


def _denying_entries(statement: Statement) -> Iterator[tuple[Hashable, Entry]]:
    for rule in name_entries(statement):
        if rule.no_cnames:  # It also limits the other entries that match its names.
            yield (rule.text, "no cnames"), Entry(rule, denies=True)
    if not statement.audit:
        yield from _address_meanings(statement.denials, denies=True)
        for pattern, rule in statement.denied_names:
            yield pattern.text, Entry(rule, pattern, denies=True)


def _address_meanings(accesses: Iterable[Access], *, denies: bool) -> Iterator[tuple[Hashable, Entry]]:
    for access in accesses:
        peers = [*access.peers.networks, *access.peers.entities, *access.peers.groups] or [access.peers]
        for peer, ports in product(peers, access.ports):
            yield (peer, ports, access.check, access.server_names), Entry(access.rule, denies=denies)
