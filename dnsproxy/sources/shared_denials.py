"""Finds the denials that the lookups of another endpoint can open through a shared set.

Under the user's rules, a denial only keeps addresses out of the sets when its own endpoint looks them up:

    tv.yaml    set: allowed4, deny: [20.1.0.0/16]
    pc.yaml    set: allowed4, allow: [example.com]

If example.com leads to 20.1.0.7, a lookup of the PC puts that into the set, and the television can connect.
Any name can lead to any public address, so the names do not matter. A private address enters a set only
through `cidrs`, a local name or `policy.private`. All that an entry can put into a set is its *inflow*.

The television's file may name no set, although the rules admit it by one. Only the kernel can tell that, so
`suspects` yields the connections that `status` has to try there.
"""

from __future__ import annotations

from functools import cached_property
from itertools import chain, product
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.namemanager.elements import named_set
from dnsproxy.rules.listed import parts
from dnsproxy.rules.own_sets import admitting_sets
from dnsproxy.rules.ports import by_protocol, without
from dnsproxy.sources.inputs import governs
from dnsproxy.util import spans
from dnsproxy.wire.addresses import NON_PUBLIC

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.peers import Access, Peers, Rule
    from dnsproxy.rules.policy import Policy, Timed
    from dnsproxy.rules.ports import PortRange
    from dnsproxy.rules.selection import Selection
    from dnsproxy.util.spans import Spans
    from dnsproxy.wire.addresses import Network

TimedByKey: TypeAlias = "Mapping[str | None, tuple[Timed, ...]]"  # as `Policy.grant` takes them
SetsByKey: TypeAlias = "Mapping[str, Collection[str]]"  # names of sets, by the keys of endpoints
_ALL: Final[dict[int, Spans]] = {4: ((0, 2**32 - 1),), 6: ((0, 2**128 - 1),)}


class Opener(NamedTuple):
    """An endpoint with one of its entries, which stands for all that reach the same addresses."""

    endpoint: Endpoint
    entry: Rule
    is_timed: bool  # The entry is a grant or an audit, and its line is the number of that.


class Leak(NamedTuple):
    """A denial, with an entry of another endpoint whose lookups can put its addresses into a set."""

    denial: Rule
    opener: Opener
    set_name: str
    fillers: tuple[str, ...]  # the keys of all such endpoints, with one for those that are alike
    address: bytes  # one of the addresses that can be opened
    ports: tuple[PortRange, ...]  # those that are denied; empty if all are
    grants: frozenset[int]  # the numbers of those that open it; empty if a policy opens it too


class _Opening(NamedTuple):
    """Some ports of the addresses of one IP version in one set."""

    set_name: str
    version: int
    ports: tuple[PortRange, ...]


def leaks(
    config: Config, table: EndpointTable, policy: Policy, timed: TimedByKey, admitted_by: SetsByKey
) -> Iterator[tuple[Endpoint, Leak]]:
    """Yield the leaks, each with an endpoint that has the denial.

    `admitted_by` has the sets by which the rules in the kernel are known to admit some endpoints.
    """
    inflows = _Inflows(config, table, policy, timed)
    by_kind: dict[tuple[Selection, frozenset[str]], Endpoint] = {}
    for endpoint in _with_denials(config, table, policy):
        by_kind[policy.selection(endpoint), frozenset(admitted_by.get(endpoint.key, ()))] = endpoint

    for (_, of_kernel), endpoint in by_kind.items():
        set_names = sorted(of_kernel.union(_named_in_files(policy, endpoint)))
        for denial, name, version in product(policy.connections(endpoint).enforced.denied, set_names, (4, 6)):
            if named_set(config.sets.table, name, version) is not None:
                opening = _Opening(name, version, denial.ports)
                yield from ((endpoint, leak) for leak in _leaks_of(denial, endpoint, opening, inflows))


def suspects(config: Config, table: EndpointTable, policy: Policy) -> Iterator[tuple[Endpoint, Leak]]:
    """Yield the further leaks that there would be if the rules admitted every endpoint by every set."""
    every_set = dict.fromkeys((each.key for each in _with_denials(config, table, policy)), policy.sets)
    for endpoint, leak in leaks(config, table, policy, policy.timed, every_set):
        if leak.set_name not in _named_in_files(policy, endpoint):
            yield endpoint, leak


def _with_denials(config: Config, table: EndpointTable, policy: Policy) -> Iterator[Endpoint]:
    """Yield the endpoints outside our firewall to which a network is denied, unless there are no sets."""
    if not policy.sets:
        return
    for endpoint in table.endpoints:
        if not governs(config.firewall, endpoint) and policy.connections(endpoint).enforced.denied:
            yield endpoint


def _named_in_files(policy: Policy, endpoint: Endpoint) -> Collection[str]:
    """Return the sets by which the files show that an endpoint is admitted."""
    selection = policy.selection(endpoint)
    if selection.restricted and (admitting := admitting_sets(policy, endpoint)):
        return admitting
    # A policy with only `deny` fills no set, so it can have no other reason to name one.
    return set(chain.from_iterable(statement.unfilled_sets for statement in selection.deciding))


def _leaks_of(denial: Access, endpoint: Endpoint, opening: _Opening, inflows: _Inflows) -> Iterator[Leak]:
    by_opener, of_all = inflows.of(opening)
    if not _overlap(_addresses(denial.peers, opening.version), of_all):
        return
    of_others = {opener: inflow for opener, inflow in by_opener.items() if opener.endpoint is not endpoint}
    blamed = set()  # One line of a list stands for all.
    for part in denial.parts or (denial,):
        entry, denied = (part.rule.policy, part.rule.path), _addresses(part.peers, opening.version)
        if entry in blamed or not _overlap(denied, of_all):
            continue
        openers = [opener for opener, inflow in of_others.items() if _overlap(denied, inflow)]
        if not openers:
            continue
        blamed.add(entry)
        fillers = tuple(sorted({opener.endpoint.key for opener in openers}))
        lasting = [opener for opener in openers if not opener.is_timed]
        numbers = frozenset(opener.entry.line for opener in openers if opener.is_timed)
        grants = frozenset() if lasting else numbers
        named, *_ = lasting or openers
        address = _address_in_both(denied, of_others[named], opening.version)
        ports = () if denial.every_port else denial.ports
        yield Leak(part.rule, named, opening.set_name, fillers, address, ports, grants)


def _address_in_both(some: Spans, others: Spans, version: int) -> bytes:
    first, last = spans.subtract(some, spans.subtract(some, others))[0]
    return ((first + last) // 2).to_bytes(4 if version == 4 else 16)


class _Inflows:
    """Computes each inflow once, since many endpoints may share a set and each have a denial."""

    def __init__(self, config: Config, table: EndpointTable, policy: Policy, timed: TimedByKey) -> None:
        self._config, self._table, self._policy, self._timed = config, table, policy, timed
        self._known: dict[_Opening, tuple[dict[Opener, Spans], Spans]] = {}

    def of(self, opening: _Opening) -> tuple[dict[Opener, Spans], Spans]:
        """Return the inflow of each entry that fills a set, and that of all together."""
        if opening not in self._known:
            by_opener: dict[Opener, Spans] = {}
            for endpoint in self._examples:
                if opening.set_name in self._policy.selection(endpoint).sets:
                    by_opener.update(self._inflows(endpoint, opening))
            self._known[opening] = by_opener, spans.union(chain.from_iterable(by_opener.values()))
        return self._known[opening]

    @cached_property
    def _examples(self) -> list[Endpoint]:
        """One endpoint for all that have the same policies and grants, on one side of our firewall."""
        by_kind: dict[object, Endpoint] = {}
        for endpoint in self._table.endpoints:
            own_grants = endpoint.key if endpoint.key in self._timed else None
            is_governed = governs(self._config.firewall, endpoint)
            by_kind[self._policy.selection(endpoint), own_grants, is_governed] = endpoint
        return list(by_kind.values())

    def _inflows(self, endpoint: Endpoint, opening: _Opening) -> Iterator[tuple[Opener, Spans]]:
        # Entries with the same `cidrs` reach the same addresses.
        examples: dict[tuple[tuple[Network, ...], bool], Grant] = {}
        lasting = (parts(statement.grants) for statement in self._policy.selection(endpoint).statements)
        for _, grant in chain(*lasting):
            if self._opens(grant, opening):
                examples.setdefault((grant.cidrs, grant.only_sets), grant)
        # Each timed grant has to be revoked by its own number, so none stands for another.
        timed = (grant for _, grant in self._timed.get(endpoint.key, ()) if self._opens(grant, opening))

        kept_out = self._kept_out(endpoint, opening)
        for grant in chain(examples.values(), timed):
            private = _spans((*grant.cidrs, *self._config.policy.private), opening.version)
            reached = spans.union((*_PUBLIC[opening.version], *private))
            # No denial applies to the entries of a policy with `mode: sets`.
            inflow = reached if grant.only_sets else spans.subtract(reached, kept_out)
            yield Opener(endpoint, grant.rule, is_timed=bool(grant.until)), inflow

    def _opens(self, grant: Grant, opening: _Opening) -> bool:
        if opening.set_name not in grant.sets:
            return False
        if grant.ports is None or grant.only_sets or opening.set_name not in self._config.sets.with_ports:
            return True  # The element is a whole address.
        return len(without(grant.ports, by_protocol(opening.ports))) < len(grant.ports)

    def _kept_out(self, endpoint: Endpoint, opening: _Opening) -> Spans:
        """Return the addresses for which an endpoint's own denials keep these ports out of the set."""
        # Our firewall refuses the denials of its endpoints itself, and leaves their sets complete.
        if governs(self._config.firewall, endpoint):
            return ()
        denials = self._policy.connections(endpoint).denied_in_sets
        if not denials or opening.set_name not in admitting_sets(self._policy, endpoint):
            return ()
        covering = (each for each in denials if each.every_port or _has_ports(each, opening.ports))
        return spans.union(chain.from_iterable(_addresses(each.peers, opening.version) for each in covering))


def _has_ports(denial: Access, wanted: Iterable[PortRange]) -> bool:
    def denied(protocol: int) -> Spans:
        return spans.union((each.first, each.last) for each in denial.ports if each.protocol == protocol)

    return not any(spans.subtract(((each.first, each.last),), denied(each.protocol)) for each in wanted)


def _addresses(peers: Peers, version: int) -> Spans:
    is_everybody = peers.anyone or "world" in peers.entities or f"world-ipv{version}" in peers.entities
    return _ALL[version] if is_everybody else peers.addresses(version)


def _overlap(some: Spans, others: Spans) -> bool:
    return spans.subtract(some, others) != some


def _spans(networks: Iterable[Network], version: int) -> Spans:
    return spans.address_spans(((network, ()) for network in networks), version)


_PUBLIC: Final = {version: spans.subtract(_ALL[version], _spans(NON_PUBLIC, version)) for version in _ALL}
