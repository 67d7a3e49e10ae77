"""Finds the addresses that have lost their permission.

An address is *withdrawn* from a filler if one of its names opened a port there that it no longer opens. We
start from the names, and not from deleted elements, since a set may have been empty or missing at that time.
Expiry and eviction change nothing that a name opens, so they withdraw nothing.

For example, the host has learned 192.0.2.7 for example.com, and an edit turns `example.com` into
`example.com:443`. The address is withdrawn, because its other ports have closed.

While the daemon runs, it compares an endpoint's former rules with its new ones, and the result is *certain*.
After a start it does not know the former rules. So every stored address that is not open on all ports *may*
be withdrawn, and so may those of a filler that has gone. That is certain if we also had an element for the
address which no name needs any more.

A client that leaves its endpoint may lose all of that endpoint's addresses, although the others keep them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.daemon.ending.fillers import Filler, filler_of, set_id
from dnsproxy.namemanager.elements import address_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.namemanager.plan import Place, Plan, Slots
    from dnsproxy.state.journal import Stored

NOBODY: Final = "nobody"  # No endpoint has this key, since theirs have a slash.
_NO_SLOTS: Final[Slots] = {}
_Names: TypeAlias = "Iterable[tuple[bytes, tuple[bytes, ...]]]"  # wire names, each with its addresses


class Withdrawal(NamedTuple):
    """Some addresses that one filler has lost."""

    filler: Filler
    addresses: Iterable[bytes] = ()
    is_certain: bool = True
    name: bytes = b""  # that had the addresses, if no cache has it now


class _Watched(NamedTuple):
    """A filler with the rules that it had when we last looked."""

    filler: Filler
    place: Place


class Withdrawals:
    """Notes each change at once, and leaves the walks over the names to `take`."""

    def __init__(self, plan: Plan) -> None:
        self.has_news = asyncio.Event()  # A filler has come, changed or gone, or its names were cut.
        self._plan = plan
        self._places: dict[str, Place] = {}  # of all endpoints, to notice which of them have changed
        self._private = plan.force.private
        self._was_switched_off = False
        self._watched: dict[str, _Watched] = {}
        self._walks: deque[Iterator[Withdrawal]] = deque()
        self._gone_while_down: list[Withdrawal] = []
        self.follow_rules()

    def fillers(self) -> dict[str, Filler]:
        """Return the present fillers, by their keys."""
        return {key: watched.filler for key, watched in self._watched.items()}

    def take(self) -> Iterator[Withdrawal]:
        """Yield what was withdrawn since the last call. Each item takes little work, and may be empty."""
        self.has_news.clear()
        while self._walks:
            # An iterator that was interrupted stays, so that the next call goes on with it.
            for withdrawal in self._walks[0]:  # noqa: UP028 - `yield from` would close it
                yield withdrawal
            self._walks.popleft()
        # After a crash, the state lacks the newest addresses. The manager has found them in the sets.
        while self._plan.unadopted:
            key, addresses = self._plan.unadopted.popitem()
            if key in self._watched:
                yield Withdrawal(self._watched[key].filler, addresses)

    # -- while the daemon runs --------------------------------------------------------------------------

    def follow_rules(self) -> None:
        """Note the fillers that have other rules. Call this at once, while removed ones have their names."""
        plan = self._plan
        if plan.force.switched_off != self._was_switched_off:
            self.has_news.set()
            if not plan.force.switched_off:  # Meanwhile, clients could connect to addresses that are denied.
                self._walks.append(self._after_switch())
        self._was_switched_off = plan.force.switched_off
        if plan.force.switched_off:  # That withdraws nothing. An edit meanwhile shows when the switch ends.
            return
        changed = {key for key, _ in self._places.items() ^ plan.places.items()}
        # The plan applies the present `policy.private` to the former rules too, which hides its change.
        has_other_private = self._private != plan.force.private
        self._places, self._private = dict(plan.places), plan.force.private

        for key in changed:
            former, place = self._watched.pop(key, None), plan.places.get(key)
            if place is not None and (filler := filler_of(plan, place)):
                self._watched[key] = _Watched(filler, place)
                self.has_news.set()
            if former is None:
                continue
            if place is not None and place.cache is former.place.cache:
                walk = self._compare(former, former.place.walk(), place, has_other_private=has_other_private)
            else:  # The next collection empties the cache of a removed endpoint, so its names are copied.
                walk = self._compare(former, list(former.place.walk()), None)
            self._walks += walk, self._of_departed_clients(former.filler)
            self.has_news.set()

    def _after_switch(self) -> Iterator[Withdrawal]:
        for filler, place in list(self._watched.values()):
            yield from self._not_wholly_open(filler, place, claims={})

    def _of_departed_clients(self, former: Filler) -> Iterator[Withdrawal]:
        """Yield all addresses of an endpoint that has lost a client."""
        present = self._watched.get(former.key)
        if present is None:
            return
        clients = {*present.filler.networks, *present.filler.macs}
        if clients.issuperset((*former.networks, *former.macs)):
            return
        departed = former._replace(key=NOBODY)  # What the endpoint permits no longer counts for them.
        for _, addresses in present.place.walk():
            yield Withdrawal(departed, addresses, is_certain=False)

    @contextmanager
    def cutting(self, keys: Iterable[str], matches: Callable[[bytes], bool]) -> Iterator[None]:
        """Withdraw the addresses of some names, once the block has taken these out of the caches."""
        walks = []
        for watched in filter(None, map(self._watched.get, keys)):
            names = [(name, addresses) for name, addresses in watched.place.walk() if matches(name)]
            walks.append(self._compare(watched, names, None))
        try:
            yield
        finally:
            self._walks += walks
            self.has_news.set()

    def _compare(
        self, former: _Watched, names: _Names, present: Place | None, *, has_other_private: bool = False
    ) -> Iterator[Withdrawal]:
        """Yield the addresses of each name that had a port under the `former` rules, and have lost it."""
        own_sets = set(former.place.sets.values())
        for name, addresses in names:
            before = self._plan.slots_of(former.place, name, addresses)
            after = self._plan.slots_of(present, name, addresses) if present else {}
            lost = []
            for address, slots in before.items():
                closed_slots = slots.keys() - after.get(address, _NO_SLOTS).keys()
                # Each allowed name fills the sets `ep.*`, so only these show that it has lost a port.
                if any(spec in own_sets for spec, _ in closed_slots):
                    lost.append(address)
            if has_other_private:
                lost += (address for address in addresses if address not in after)
            yield Withdrawal(former.filler, lost)

    # -- after a start ----------------------------------------------------------------------------------

    def restore(self, state: Stored, former_fillers: Iterable[Filler]) -> None:
        """Begin with the names of the last process, which the caches and the plan have loaded already."""
        self.follow_rules()
        former = {filler.key: filler for filler in former_fillers}
        gone = {key: filler for key, filler in former.items() if key not in self._plan.places}
        # A take-over restores twice, and the second time has only the newer rows.
        self._gone_while_down += _stored_addresses(state, gone) if gone else ()

        # The first repair ends the claims that no name needs, so they are copied now.
        kernel = self._plan.kernel
        claims = {spec: kernel.claimed_names(spec) for spec in kernel.sets() if not spec.ours}
        # The changes up to now were steps of the start. No client has had the rules between them.
        self._walks = deque([self._after_start(self.fillers() | former, claims)])
        self.has_news.set()

    def _after_start(
        self, fillers: dict[str, Filler], claims: dict[SetSpec, dict[bytes, str]]
    ) -> Iterator[Withdrawal]:
        yield from self._gone_while_down
        self._gone_while_down = []
        for filler in fillers.values():
            if place := self._plan.places.get(filler.key):
                yield from self._not_wholly_open(filler, place, claims)
                yield from self._of_departed_clients(filler)

        for spec, unneeded_keys in claims.items():
            addresses = set(map(address_of, unneeded_keys))
            yield from (Withdrawal(each, addresses) for each in fillers.values() if set_id(spec) in each.sets)

    def _not_wholly_open(
        self, filler: Filler, place: Place, claims: dict[SetSpec, dict[bytes, str]]
    ) -> Iterator[Withdrawal]:
        """Yield the addresses that have a closed port, and take those `claims` out that a name needs."""
        all_ports = {(spec, b"") for spec in place.sets.values() if not spec.ports}
        for name, addresses in place.walk():
            opened = self._plan.slots_of(place, name, addresses)
            for address, slots in opened.items():
                for spec, suffix in slots:
                    claims.get(spec, {}).pop(address + suffix, None)
            limited = [each for each in addresses if opened.get(each, _NO_SLOTS).keys().isdisjoint(all_ports)]
            yield Withdrawal(filler, limited, is_certain=False)


def _stored_addresses(state: Stored, fillers: dict[str, Filler]) -> Iterator[Withdrawal]:
    """Yield the addresses that the state has for some endpoints, which the caches have not loaded."""
    for key, name, *_, addresses in state.tables.get("lookups", ()):
        if key in fillers:
            yield Withdrawal(fillers[key], addresses, is_certain=False, name=name)
    for key, address, *_, names in state.tables.get("zombies", ()):
        if key in fillers:
            yield from (Withdrawal(fillers[key], (address,), is_certain=False, name=name) for name in names)
