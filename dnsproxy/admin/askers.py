"""Who has asked for a name or an address, and when, as far as the caches and records tell."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from heapq import nlargest
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from dnsproxy.admin.seen import outcome
from dnsproxy.admin.state import BUDGET, Row, State, Steps, Time
from dnsproxy.explain.why.refusals import times_of
from dnsproxy.sources.clients.singling import is_one_machine
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from dnsproxy.namemanager.plan import Place
    from dnsproxy.proxy.records.machines import MachineRecord

MOST: Final = 60
_CACHED: Final = "lookup", "kept"

Trace: TypeAlias = Literal["lookup", "kept", "listed", "denied", "audited", "device"]


@dataclass
class AskerRow(Row):
    """The latest trace of a name or an address at an endpoint, or at a `client` among its machines.

    `lookup`: an answer from `time` is still valid. `kept`: its address is still open, and was last used or
    valid at `time`. `denied` and `audited`: it is in the record of `/v1/seen`. `device`: the client
    has asked for it at `time`. `listed`: its policy has this very name, so the lookup may have been one that
    the daemon makes in advance.
    """

    endpoint_id: str
    client: str | None
    subject: str
    trace: Trace
    time: Time | None


class _Sighting(NamedTuple):
    name: bytes  # empty for a connection to a bare address
    addresses: Collection[bytes]
    trace: Trace
    at: float
    client: bytes = b""


def askers(state: State, text: str) -> Steps:
    """List the latest traces of the names that contain a text, of a whole address, or of such a client."""
    text, address = text.strip().lower(), b""
    with suppress(ValueError):
        address = addresses.from_text(text)
    # Looking for one label in the wire name spares most names their conversion to text.
    label = max(text.split("."), key=len).encode(errors="replace")
    keys = {endpoint.key for endpoint in state.endpoints().endpoints if text in endpoint.name}
    # The traces of a whole network name their devices.
    if address and (owner := state.endpoints().find(address)) and is_one_machine(owner):
        keys.add(owner.key)
    found: dict[tuple[str, bytes, bytes], _Sighting] = {}
    for count, (key, sighting) in enumerate(_all_sightings(state), 1):
        name = sighting.name or next(iter(sighting.addresses))
        is_of_client = key in keys or (address and sighting.client == address)
        has_text = sighting.name and label in name and text in names.to_text(name)
        if is_of_client or has_text or address in sighting.addresses:
            former = found.setdefault((key, sighting.client, name), sighting)
            if _replaces(state, key, sighting, former):
                found[key, sighting.client, name] = sighting
        if count % BUDGET == 0:
            found = _latest(found)
            yield []
    for (key, client, name), sighting in _latest(found).items():
        subject = names.to_text(name) if sighting.name else addresses.to_text(name)
        sender = addresses.to_text(client) if client else None
        yield [AskerRow(key, sender, subject, _trace(state, key, sighting), state.time(sighting.at))]
    yield []


def _replaces(state: State, key: str, sighting: _Sighting, former: _Sighting) -> bool:
    if sighting.trace in _CACHED and former.trace not in _CACHED:
        # The record says more than the lease that follows an audited query, or than a lookup of the daemon.
        return sighting.at > former.at + 1 and _trace(state, key, sighting) != "listed"
    return sighting.at > former.at


def _trace(state: State, key: str, sighting: _Sighting) -> Trace:
    place = state.plan.places.get(key)
    if place is None or sighting.trace not in _CACHED:
        return sighting.trace
    return "listed" if may_be_daemons_lookup(state, place, sighting.name) else sighting.trace


def may_be_daemons_lookup(state: State, place: Place, name: bytes) -> bool:
    """Tell whether an endpoint may have a name only because the daemon looks up exact names in advance."""
    view = place.view
    return view.spells_out(name) and not state.exchange.used_entries.has_asked(view.endpoint, name)


def _latest(found: dict[tuple[str, bytes, bytes], _Sighting]) -> dict[tuple[str, bytes, bytes], _Sighting]:
    return dict(nlargest(MOST, found.items(), key=lambda item: item[1].at))


def _all_sightings(state: State) -> Iterator[tuple[str, _Sighting]]:
    records = state.seen.machines.by_endpoint(state.endpoints())
    for key in state.keys(None):
        yield from ((key, sighting) for sighting in _sightings(state, key, records.get(key, [])))


def _sightings(state: State, key: str, records: Sequence[MachineRecord]) -> Iterator[_Sighting]:
    seen, place = state.seen, state.plan.places.get(key)
    crowd = records if place and not is_one_machine(place.view.endpoint) else ()
    for query in seen.names(key):
        yield from _by_machine(_Sighting(query.name, (), outcome(query), query.last), times_of(crowd, query))
    for connection in seen.connections(key):
        times = times_of(crowd, connection)
        for name in connection.names or (connection.server_name or b"",):
            yield from _by_machine(
                _Sighting(name, (connection.address,), outcome(connection), connection.last), times
            )
    for sighting in _cached(place):
        if not seen.is_inherited(key, records, sighting.name):
            times = {each.address: each.asked[sighting.name] for each in crowd if sighting.name in each.asked}
            yield from _by_machine(sighting._replace(trace="device") if times else sighting, times)
    # These include the names that have brought no address.
    for record in crowd:
        for name, last in list(record.asked.items()):
            yield _Sighting(name, (), "device", last, record.address)


def _cached(place: Place | None) -> Iterator[_Sighting]:
    if place is None:  # The endpoint has gone between two steps.
        return
    for name in place.cache.walk():
        for _, lookup, leased in place.cache.records_of(name):
            yield _Sighting(name, leased, "lookup", lookup.looked_up)
    for zombie in place.zombies:
        for name in list(zombie.names):
            yield _Sighting(name, (zombie.address,), "kept", zombie.last_sign)


def _by_machine(sighting: _Sighting, times: Mapping[bytes, float]) -> list[_Sighting]:
    """Return a sighting for each of some machines with its own time, or without any that of the endpoint."""
    return [sighting._replace(client=address, at=at) for address, at in times.items()] or [sighting]
