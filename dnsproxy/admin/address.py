"""All that the caches and sets hold about one address, as data. `why.py` explains things to people."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING

from dnsproxy.admin.lookups import ZombieRow, zombie
from dnsproxy.admin.rules import Opening, granted
from dnsproxy.admin.sets import sets_with_owner
from dnsproxy.admin.state import SHORT, Row, State, Steps, Time, names_as_text
from dnsproxy.namemanager.elements import key_text
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.namemanager.plan import Place


@dataclass
class ElementRow(Row):
    """An element that the kernel has, and the name in its comment."""

    set: str
    element: str
    name: str


@dataclass
class LeaseRow(Row):
    """A name that leads to the address, and the rules that open it."""

    fqdn: str
    ttl: int
    lookup_time: Time | None
    expiration_time: Time | None
    expired: bool
    rules: list[Opening]


@dataclass
class DepartedRow(Row):
    """When and why the address was closed."""

    at: Time | None
    names: list[str]
    cause: str


@dataclass
class NotLearnedRow(Row):
    """An answer with this address that opened nothing, because the address is private."""

    fqdn: str
    at: Time | None


@dataclass
class HolderRow(Row):
    """What one endpoint has of the address. `lookups` are the first of `lookups-total`."""

    endpoint_id: str
    lookups: list[LeaseRow]
    lookups_total: int
    zombie: ZombieRow | None
    elements: list[ElementRow]
    departed: DepartedRow | None
    not_learned: NotLearnedRow | None
    reason: str


@dataclass
class AddressRow(Row):
    """An address. `shared` are its elements in sets that rules name, `global` its names at any endpoint."""

    address: str
    endpoints: list[HolderRow]
    shared: list[ElementRow]
    global_: list[str]


def holders(state: State, address: bytes, endpoint: str | None = None) -> Steps:
    """Describe an address for one endpoint, or for all that know it. The last step has the row."""
    rows = []
    known_as: set[bytes] = set()
    for place in list(state.plan.places.values()):
        known_as.update(place.names(address))
        if endpoint in (None, place.key):
            row = _holder(state, place, address)
            if endpoint or row.lookups or row.zombie or row.elements or row.departed or row.not_learned:
                rows.append(row)
        yield []
    shared = _elements(state, (spec for spec, owner in sets_with_owner(state) if not owner), address)
    yield [AddressRow(addresses.to_text(address), rows, shared, names_as_text(sorted(known_as)))]


def _holder(state: State, place: Place, address: bytes) -> HolderRow:
    leased, kept = place.cache.holders(address), place.zombies.of(address)
    gone, private = place.zombies.departed.get(address), state.plan.unlearned.get((place.key, address))
    leases = [
        LeaseRow(
            names.to_text(name), lookup.ttl, state.time(lookup.looked_up), state.time(lookup.expiry),
            lookup.expiry < state.clock(), [granted(grant) for grant in place.view.grants(name).grants],
        )
        for name in islice(leased, SHORT)
        if (lookup := place.cache.lookup(name, address))
    ]  # fmt: skip
    elements = _elements(state, place.sets.values(), address)
    if not elements:
        reason = "not open: it is in no set of this endpoint"
    elif kept and not leases:
        reason = "kept: its lease has expired, and a connection may use it"
    else:
        reason = f"{'open' if state.sets.enforces else 'shown as open'}: {elements[0].name} leads to it"
    return HolderRow(
        endpoint_id=place.key,
        lookups=leases,
        lookups_total=len(leased),
        zombie=zombie(state, place.key, place.zombies, kept) if kept else None,
        elements=elements,
        departed=DepartedRow(state.time(gone.when), names_as_text(gone.names), gone.cause) if gone else None,
        not_learned=NotLearnedRow(names.to_text(private[1]), state.time(private[0])) if private else None,
        reason=reason,
    )


def _elements(state: State, specs: Iterable[SetSpec], address: bytes) -> list[ElementRow]:
    version = 4 if len(address) == 4 else 6
    return [
        ElementRow(str(spec), key_text(key), name)
        for spec in specs
        if spec.version == version
        for key, name in state.plan.kernel.applied.get(spec, {}).items()
        if key.startswith(address)
    ]
