"""The latest lookups of all clients, with which the dashboard's Live begins.

Events are made only while somebody reads them, since they slow every query down. So this list is put together
from what the daemon keeps anyway, and has only the last try of each client and name:

    a machine               its record has the time of each name that has passed or was refused
    the host, a container   these have no such record. Their refusals are in `Seen`, and a name that has
                            passed is known while its answer is valid, with the time of that answer
"""

from __future__ import annotations

from dataclasses import dataclass
from heapq import nlargest
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from dnsproxy.admin.askers import may_be_daemons_lookup
from dnsproxy.admin.state import BUDGET, SHORT, TEXT_COST, Row, State, Steps, Time, in_steps
from dnsproxy.proxy.records.machines import has_records
from dnsproxy.proxy.records.seen_entries import SeenName
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.namemanager.plan import Place
    from dnsproxy.proxy.records.machines import MachineRecord

MOST: Final = 60


@dataclass
class LatestLookupRow(Row):
    """The last time that a client has asked for a name. `client` is null for this host and for containers.

    A name that has `passed` need not have got an answer. It is `audited` if only audit mode lets it pass now.
    `ips` are the addresses that the endpoint still has for it.
    """

    endpoint_id: str
    client: str | None
    name: str
    verdict: Literal["passed", "audited", "denied"]
    ips: list[str]
    time: Time | None


class _Try(NamedTuple):
    at: float
    was_denied: bool  # Of two tries at one time the refusal counts.
    name: bytes
    client: bytes = b""


def latest_lookups(state: State) -> Steps:
    """List the latest lookups of all endpoints, the last one first."""
    return in_steps(_rows(state))


def _rows(state: State) -> Iterator[tuple[int, list[LatestLookupRow]]]:
    records = state.seen.machines.by_endpoint(state.endpoints())
    latest: list[tuple[_Try, Place]] = []
    for key, place in list(state.plan.places.items()):
        batches: Iterator[tuple[int, list[_Try]]]
        if has_records(place.view.endpoint):
            batches = map(_tries_of_machine, records.get(key, ()))
        else:
            batches = _tries_without_record(state, place)
        last_tries: dict[tuple[bytes, bytes], _Try] = {}
        for cost, tries in batches:
            for each in tries:
                subject = each.client, each.name
                last_tries[subject] = max(each, last_tries.get(subject, each))
            yield cost, []
        latest += ((each, place) for each in nlargest(MOST, last_tries.values()))
        latest = nlargest(MOST, latest, key=itemgetter(0))
        yield TEXT_COST, []
    for each, place in latest:
        yield 3 * TEXT_COST, [_row(state, place, each)]


def _tries_of_machine(record: MachineRecord) -> tuple[int, list[_Try]]:
    """Return the cost of the search, and the latest tries of a machine."""
    # New names are at the end, and `nlargest` is quickest if it meets the largest first.
    passed = nlargest(MOST, reversed(record.asked.items()), key=itemgetter(1))
    refused_names = (each for each in reversed(record.refusals.values()) if isinstance(each, SeenName))
    refused = nlargest(MOST, refused_names, key=attrgetter("last"))
    tries = [_Try(at, was_denied=False, name=name, client=record.address) for name, at in passed]
    tries += (_Try(each.last, was_denied=True, name=each.name, client=record.address) for each in refused)
    return len(record.asked) + len(record.refusals), tries


def _tries_without_record(state: State, place: Place) -> Iterator[tuple[int, list[_Try]]]:
    """Yield the tries of an endpoint that is no machine, in batches with their cost."""
    if seen := state.seen.names(place.key)[:MOST]:
        yield BUDGET, [_Try(each.last, was_denied=not each.audited, name=each.name) for each in seen]
    for name in place.cache.walk():
        times = [record.lookup.looked_up for record in place.cache.records_of(name)]
        is_own = times and not may_be_daemons_lookup(state, place, name)
        yield TEXT_COST, [_Try(max(times), was_denied=False, name=name)] if is_own else []


def _row(state: State, place: Place, last: _Try) -> LatestLookupRow:
    row = LatestLookupRow(
        endpoint_id=place.key,
        client=addresses.to_text(last.client) if last.client else None,
        name=names.to_text(last.name),
        verdict="denied",
        ips=[],
        time=state.time(last.at),
    )
    # The query for an alias of a denied name passes, and only its answer is refused. Their times cannot tell
    # that, because a restart rounds them.
    if not last.was_denied and not state.exchange.denied_targets.is_refused(place.view, last.name):
        row.verdict = "audited" if place.view.peek(last.name).audited else "passed"
        for record in place.cache.records_of(last.name):
            row.ips += map(addresses.to_text, record.addresses[: SHORT - len(row.ips)])
    return row
