"""Names with the addresses that endpoints have learned, and addresses that connections keep (zombies)."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Literal, TypeAlias

from dnsproxy.admin.state import SHORT, TEXT_COST, Row, State, Steps, Time, in_steps, names_as_text
from dnsproxy.cache.stages import Stage, stay_of
from dnsproxy.explain.why.refusals import crowds, last_first
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from dnsproxy.cache.leases import Record
    from dnsproxy.cache.passes import Zombie
    from dnsproxy.cache.zombies import Zombies
    from dnsproxy.proxy.records.machines import MachineRecord
    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.wire.addresses import Network

Source: TypeAlias = Literal["lookup", "connection", "global"]
Connection: TypeAlias = Literal["idle", "new", "recent", "live", "unobserved"]


@dataclass
class LookupRow(Row):
    """A name with addresses of one answer, or with one address that a connection keeps (`connection`).

    `connection` is null for a lookup, else the state of the connection. Then `expiration-time` is the time of
    the next look at the connections, or the end of the address where they cannot be seen (`unobserved`).

    `stage` says why the addresses are open, and `stage-ends-at` until when; null if connections decide that.
    If the endpoint has several machines, `clients` are the addresses of those that have asked for the name,
    the last one first.
    """

    endpoint_id: str
    source: Source
    fqdn: str
    ttl: int
    lookup_time: Time | None
    expiration_time: Time | None
    ips: list[str]
    connection: Connection | None
    stage: Stage | None = None
    stage_ends_at: Time | None = None
    clients: list[str] = field(default_factory=list)


@dataclass
class ZombieRow(Row):
    """An address past its lease. `names` are the first of `names-total`; the passes are serial numbers.

    `expiration-time` is the time of the next look at the connections, or the end of the address where they
    cannot be seen.
    """

    endpoint_id: str
    ip: str
    names: list[str]
    names_total: int
    state: Connection
    alive_at: Time | None
    delete_pending_at: Time | None
    expiration_time: Time | None
    since_pass: int
    seen_pass: int


@dataclass(frozen=True, slots=True)
class Filter:
    """The names and addresses to list; None: all. Without `busy`, no address that a connection may use."""

    pattern: Pattern | None = None
    cidr: Network | None = None
    busy: bool = True
    with_followed: bool = True  # whether the leases of followed names count
    is_hidden: Callable[[bytes], bool] | None = None  # for the names that other machines have asked for

    def leased_name(self, state: State, key: str, name: bytes) -> bool:
        """Tell whether an endpoint's leases of a wire name are listed."""
        if not self.name(name):
            return False
        place = state.plan.places.get(key)
        if self.with_followed or place is None or not state.plan.policy.sets:
            return True
        return not place.view.grants(name).is_followed

    def name(self, name: bytes) -> bool:
        """Tell whether a wire name is listed. `*` lists every name, also one that no selector can match."""
        if self.is_hidden is not None and self.is_hidden(name):
            return False
        return self.pattern is None or self.pattern.everything or self.pattern.matches(name)

    def address(self, address: bytes) -> bool:
        """Tell whether a packed address is listed."""
        if self.cidr is None:
            return True
        first, last = self.cidr.network_address.packed, self.cidr.broadcast_address.packed
        return len(address) == len(first) and first <= address <= last


def lookups(
    state: State, chosen: Filter, *, source: Source | None = None, keys: Iterable[str] | None = None
) -> Steps:
    """List the caches; without a source, first the leases and then the connections of each endpoint."""
    return in_steps(_lookups(state, chosen, source, state.keys(None) if keys is None else keys))


def _lookups(
    state: State, chosen: Filter, source: Source | None, keys: Iterable[str]
) -> Iterator[tuple[int, list[LookupRow]]]:
    caches = state.plan.caches
    if source == "global":
        yield from _leases(state, "", source, caches.everywhere(chosen.name), chosen)
        return
    records = crowds(state)
    for key in keys:
        machines = records.get(key, ())
        if source != "connection" and (cache := caches.endpoints.get(key)) is not None:
            is_listed = partial(chosen.leased_name, state, key)
            found = (cache.records_of(name) if is_listed(name) else [] for name in cache.walk())
            yield from _leases(state, key, "lookup", found, chosen, machines)
        if source != "lookup" and (kept := caches.zombies.get(key)) is not None:
            yield from _connections(state, key, kept, chosen, machines)


def _leases(
    state: State,
    key: str,
    source: Source,
    found: Iterable[list[Record]],
    chosen: Filter,
    machines: Sequence[MachineRecord] = (),
) -> Iterator[tuple[int, list[LookupRow]]]:
    for records in found:
        if not records:
            yield 1, []
            continue
        text = names.to_text(records[0].name)
        rows = [
            LookupRow(
                key, source, text, lookup.ttl, state.time(lookup.looked_up), state.time(lookup.expiry),
                [addresses.to_text(address) for address in leased], connection=None,
            )
            for _, lookup, leased in records
            if any(map(chosen.address, leased))
        ]  # fmt: skip
        if source == "lookup":  # The global cache mixes the stages of all endpoints.
            for row in rows:
                row.stage, row.stage_ends_at = "leased", row.expiration_time
                row.clients = _clients(machines, records[0].name)
        yield (
            TEXT_COST * (1 + sum(len(record.addresses) for record in records)) + len(machines) // TEXT_COST,
            rows,
        )


def _connections(
    state: State, key: str, found: Zombies, chosen: Filter, machines: Sequence[MachineRecord]
) -> Iterator[tuple[int, list[LookupRow]]]:
    for each in found:
        if not chosen.address(each.address) or (found.passes.may_use(each) and not chosen.busy):
            yield 1, []
            continue
        ips, connection = [addresses.to_text(each.address)], _connection(found, each)
        alive_at, until = state.time(each.alive_at), state.time(found.until(each))
        for name in list(each.names):
            if not chosen.name(name):
                yield 1, []
                continue
            row = LookupRow(key, "connection", names.to_text(name), 0, alive_at, until, ips, connection)
            stay = stay_of(found, each, name, state.clock())
            row.stage, row.stage_ends_at = stay.stage, state.time(stay.until)
            row.clients = _clients(machines, name)
            yield 2 * TEXT_COST + len(machines) // TEXT_COST, [row]


def _clients(machines: Sequence[MachineRecord], name: bytes) -> list[str]:
    return last_first({each.address: each.asked[name] for each in machines if name in each.asked})[:SHORT]


def zombies(state: State, keys: Iterable[str], chosen: Filter) -> Steps:
    """List the addresses that some endpoints keep for connections, if one of their names is `chosen`."""
    return in_steps(unit for key in keys for unit in _zombies(state, key, chosen))


def _zombies(state: State, key: str, chosen: Filter) -> Iterator[tuple[int, list[ZombieRow]]]:
    found = state.plan.caches.zombies.get(key)
    if found is None:
        return
    for each in found:
        if chosen.is_hidden is None or any(map(chosen.name, each.names)):
            row = zombie(state, key, found, each)
            yield TEXT_COST * (3 + len(row.names)), [row]
        else:
            yield 1 + len(each.names), []


def zombie(state: State, key: str, found: Zombies, each: Zombie) -> ZombieRow:
    """Return the row of one address that is kept for connections."""
    return ZombieRow(
        endpoint_id=key,
        ip=addresses.to_text(each.address),
        names=names_as_text(each.names),
        names_total=len(each.names),
        state=_connection(found, each),
        alive_at=state.time(each.alive_at),
        delete_pending_at=state.time(each.pending_at),
        expiration_time=state.time(found.until(each)),
        since_pass=each.since,
        seen_pass=each.marked,
    )


def _connection(found: Zombies, each: Zombie) -> Connection:
    """Return the state of a zombie's connections as the passes have seen it, if there are passes."""
    return found.passes.seen(each) if found.passes.observing else "unobserved"
