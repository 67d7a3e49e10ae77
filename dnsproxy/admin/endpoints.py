"""The endpoints, and how much each has learned."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from dnsproxy.admin.http import reference_to
from dnsproxy.admin.rules import RuleRow, rules
from dnsproxy.admin.sets import sets_with_owner
from dnsproxy.admin.state import SHORT, TEXT_COST, Row, State, Steps, in_steps
from dnsproxy.admin.uses import UseRow, uses
from dnsproxy.explain.why.special_cases import caveat_of
from dnsproxy.rules.clients import as_text
from dnsproxy.rules.listed import no_rows
from dnsproxy.sources.clients.singling import is_one_machine, macs_of_document
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Generator

    from dnsproxy.rules.endpoints import Endpoint


@dataclass
class EndpointRow(Row):
    """An endpoint, and how much it has learned. A `restricted` one connects only where rules allow it.

    `caveat` tells why the policy of a container, a unit or a user does not decide about its packets. An
    `audited` one is in audit mode: what its rules do not allow is recorded, and passes. A container has a
    `workload-id`, which it shares with its replicas and successors. Of its `names`, the `inherited` ones
    have come from its clients' former endpoint, where other devices may have asked for them.

    An endpoint with a `machine` is for that one alone, while a grant or a policy is. `has-many-machines` says
    that a request with an address would be for only one of its clients.

    A request can have the `reference` in place of the ID. It then fails if the endpoint has other clients.
    """

    endpoint_id: str
    labels: dict[str, str]
    addresses: list[str]
    deny: str | None
    restricted: bool
    names: int
    ips: int
    zombies: int
    evicted: int
    reference: str = field(kw_only=True)
    source: str = field(default="files", kw_only=True)
    caveat: str | None = field(default=None, kw_only=True)
    audited: bool = field(default=False, kw_only=True)
    has_policy: bool = field(default=False, kw_only=True)
    blocks: bool = field(default=False, kw_only=True)  # An enforced policy denies some names or addresses.
    timed_audit: bool = field(default=False, kw_only=True)  # `dnsproxy audit` runs for it
    workload_id: str | None = field(default=None, kw_only=True)
    units: list[str] = field(default_factory=list, kw_only=True)
    users: list[str] = field(default_factory=list, kw_only=True)
    files: list[str] = field(default_factory=list, kw_only=True)  # the names of the short files that it gets
    inherited: int = field(default=0, kw_only=True)
    neighbours: list[str] = field(default_factory=list, kw_only=True)  # the IP addresses of its MAC addresses
    machine: str | None = field(default=None, kw_only=True)
    has_many_machines: bool = field(default=False, kw_only=True)


@dataclass
class EndpointDetail(EndpointRow):
    """An endpoint with its rules and sets, and the use of its allowing entries."""

    rules: list[RuleRow]
    sets: list[str]
    uses: list[UseRow] = field(default_factory=list, kw_only=True)


def endpoints(state: State, key: str | None = None) -> Steps:
    """List all endpoints, or the one with a key."""
    chosen = [each for each in state.endpoints().endpoints if key in (None, each.key)]
    neighbours = state.endpoints().neighbours_by_key(chosen)
    return in_steps((10 * TEXT_COST, [row(state, each, neighbours[each.key])]) for each in chosen)


def endpoint(
    state: State, found: Endpoint, *, summary: bool = False
) -> Generator[list[EndpointDetail], None, None]:
    """Show one endpoint with its rules and sets; the last step has the row.

    In a `summary`, the lines of lists have no rules and no uses of their own.
    """
    listed: list[RuleRow] = []
    for step in rules(state, found.key, summary=summary):
        listed += step
        yield []
    used: list[UseRow] = []
    for statement in state.plan.policy.selecting(found):
        for _, use in uses(state, found, statement, no_rows if summary else None):
            used.append(use)
            if len(used) % SHORT == 0:
                yield []
    sets = [str(spec) for spec, _ in sets_with_owner(state, found.key)]
    listed_row = row(state, found, state.endpoints().neighbours_of(found))
    yield [EndpointDetail(**vars(listed_row), rules=listed, sets=sets, uses=used)]


def row(state: State, each: Endpoint, neighbours: list[bytes]) -> EndpointRow:
    """Return one endpoint, whose machines have the packed addresses `neighbours`."""
    caches = state.plan.caches
    cache, zombies = caches.endpoints.get(each.key), caches.zombies.get(each.key)
    caveat = caveat_of(state, each)
    goes_around = each.caveat is not None and each.caveat.gap
    prefixes = () if each.is_local else each.prefixes
    selection = state.plan.policy.selection(each)
    inherited = 0
    if cache is not None and each.key in state.seen.owners.heirs:
        records = state.seen.machines.by_endpoint(state.endpoints()).get(each.key, ())
        inherited = sum(state.seen.is_inherited(each.key, records, name) for name in cache.walk())
    return EndpointRow(
        endpoint_id=each.key,
        labels=dict(each.labels),
        addresses=[*map(str, prefixes), *(mac.hex(":") for mac in each.macs)],
        deny=each.deny,
        restricted=state.plan.policy.restricts(each) and not goes_around,
        names=0 if cache is None else len(cache),
        ips=0 if cache is None else cache.pairs,
        zombies=0 if zombies is None else len(zombies),
        evicted=0 if zombies is None else zombies.evicted,
        reference=reference_to(each),
        source=each.source,
        caveat=caveat.answer if caveat else None,
        audited=selection.audited,
        has_policy=bool(selection.statements),
        blocks=selection.refuses_names or bool(selection.connections.enforced.denied),
        timed_audit=selection.has_timed_audit,
        workload_id=state.exchange.seen.workloads.keys.get(each.key),
        units=list(each.units),
        users=[user.name for user in each.users],
        files=sorted(statement.name for statement in state.plan.policy.selecting(each) if statement.clients),
        inherited=inherited,
        neighbours=list(map(to_text, neighbours)),
        machine=as_text(each.machine) if each.machine else None,
        has_many_machines=not (is_one_machine(each) or macs_of_document(each)),
    )
