"""The task that keeps the record of use up to date, and stores it (docs/design/unused.md)."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, Protocol

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.daemon import Daemon
from dnsproxy.explain.enforcement import Mode, enforcement
from dnsproxy.explain.unused import why_unobserved
from dnsproxy.namemanager.tracker import NOTES
from dnsproxy.observe.use_record import RESOLUTION, PolicyRecord, UseRecord
from dnsproxy.rules.allowing import entry_key, name_entries, policy_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from dnsproxy.namemanager.plan import Place
    from dnsproxy.namemanager.tracker import Tracker
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.rules.statements import Statement
    from dnsproxy.state.keeper import Keeper

TICK: Final = 5.0  # seconds between two updates
LONGEST_TICK: Final = 60.0  # After a longer pause, the process was stopped and has watched nothing.
STEP: Final = 200  # endpoints, entries or names in one turn of the loop


class TrackingDaemon(Daemon, Protocol):
    """The running proxy, with its scans of connections and its date in seconds since 1970."""

    tracker: Tracker
    wall: Callable[[], float]


@dataclass(slots=True)
class WatchedPolicy:
    """A policy that selects endpoints. `unobserved` says why one of them can use it unseen."""

    statements: set[Statement] = field(default_factory=set)
    endpoints: dict[str, Endpoint] = field(default_factory=dict)
    unobserved: str | None = None


class UseWatcher:
    """Follows the policies in force, runs their stopwatches, and records the use of their entries."""

    def __init__(self, state: TrackingDaemon) -> None:
        self.record = UseRecord()
        self.policies: dict[str, WatchedPolicy] = {}
        self._state = state
        self._followed: InForce | None = None
        self._updated_at: float | None = None
        self._updating = asyncio.Lock()
        self._matched = 0  # addresses and names since the last pause, of all endpoints in a scan

    def restore(self, memo: Mapping[str, bytes]) -> None:
        """Take over the record of an earlier process."""
        self.record.restore(memo)
        self.policies, self._followed = {}, None

    async def run(self, keeper: Keeper | None) -> None:
        """Watch until cancelled, and store the rest then."""
        state = self._state
        swept_at = state.clock()
        try:
            while True:
                now = state.clock()
                is_sweep_due = now - swept_at >= RESOLUTION
                if is_sweep_due:
                    swept_at = now
                    await self._sweep()
                await self.update()
                await self._store(keeper, everything=is_sweep_due)
                await asyncio.sleep(TICK)
        finally:
            await self.update()
            await self._store(keeper, everything=True)
            self._updated_at = None

    async def update(self) -> None:
        """Bring the record up to date with the time, the rules in force, and the uses that were noted."""
        state = self._state
        async with self._updating:
            self._count_time()
            if (force := state.plan.force) is not self._followed:
                await in_turns(self._follow(force))
            now, date = state.clock(), state.wall()
            for (policy, entry), at in state.exchange.used_entries.take().items():
                if state.plan.force is not force:  # The entry may be newer than the rules that were followed.
                    self.record.add(policy, entry, date)
                self.record.note_use(policy, entry, date, max(0.0, now - at))

    async def note_connections(self, key: str, ages: Mapping[bytes, float]) -> None:
        """Note that an endpoint has used some addresses, each so many seconds ago."""
        state, now = self._state, self._state.clock()
        place = state.plan.places.get(key)
        if place is None or not state.plan.policy.selection(place.view.endpoint).statements:
            return
        for names, age in _in_pieces(place, ages):
            present = state.plan.places.get(key)  # The rules may have changed since the last turn.
            if present is None:
                return
            if names:
                state.exchange.used_entries.note_connection(present.view.endpoint, names, now - age)
            self._matched += 1 + len(names)
            if self._matched >= STEP:
                self._matched = 0
                await asyncio.sleep(0)

    async def read_notes(self, key: str, *, with_zombies: bool) -> None:
        """Ask the kernel which of its leased addresses an endpoint has used. Raises like the tracker."""
        place = self._state.plan.places.get(key)
        if place is None:
            return
        addresses: Iterator[bytes] = (
            address for name in place.cache.walk() for address in list(place.cache.addresses(name))
        )
        if with_zombies:
            addresses = chain(addresses, (zombie.address for zombie in place.zombies))
        while some := set(islice(addresses, NOTES)):
            await self._state.tracker.last_uses(key, some)

    async def _sweep(self) -> None:
        """Look for the uses that nothing reports: of ready replies, and of addresses with a long lease."""
        state = self._state
        state.exchange.used_entries.forget_recent()
        if not self.policies:
            return
        state.exchange.packets.clear()
        observed: set[str] = set()
        for policy in self.policies.values():
            if policy.unobserved is None:
                observed.update(policy.endpoints)
        if observed and state.plan.caches.passes.next_at is None:  # Without zombies, no pass is planned.
            await state.tracker.pass_now()
        for key in observed:
            with suppress(DnsproxyError, OSError):  # A note lasts until the next sweep.
                await self.read_notes(key, with_zombies=False)

    def _count_time(self) -> None:
        state = self._state
        before, self._updated_at = self._updated_at, state.clock()
        if before is None or not self.policies or self._updated_at - before > LONGEST_TICK:
            return
        is_in_place = enforcement(state, endpoint_gaps=False).mode in (Mode.ENFORCING, Mode.AUDITING)
        if is_in_place and state.plan.caches.passes.observing:
            for key, policy in self.policies.items():
                if policy.unobserved is None:
                    self.record.policies[key].watched += self._updated_at - before

    def _follow(self, force: InForce) -> Iterator[None]:
        """Take over other rules, in steps. Only the entries of changed policies are looked at."""
        state = self._state
        present: dict[str, WatchedPolicy] = {}
        for endpoint in force.endpoints.endpoints:
            if endpoint.key not in state.plan.places:  # It has gone since the last step.
                continue
            unobserved = why_unobserved(state, state.settings.firewall, endpoint)
            for statement in force.policy.selecting(endpoint):
                if endpoint.caveat is not None and endpoint.caveat.shared and not statement.requirements:
                    continue  # A policy for all containers does not mean those in the host's network.
                if rule := next(name_entries(statement), None):
                    key = policy_key(rule, endpoint, state.exchange.seen.key_of)
                    policy = present.setdefault(key, WatchedPolicy())
                    policy.statements.add(statement)
                    policy.endpoints[endpoint.key] = endpoint
                    policy.unobserved = policy.unobserved or unobserved
            yield
        entries: dict[str, set[str]] = {}
        for key, policy in present.items():
            if key not in self.policies or self.policies[key].statements != policy.statements:
                yield from self._add_entries(key, policy, entries.setdefault(key, set()))
        for key, kept in entries.items():  # Only now, because an entry may have moved to another policy.
            self.record.keep_only(key, kept)
        self.record.limit_absent(present)
        self.policies, self._followed = present, force

    def _add_entries(self, key: str, policy: WatchedPolicy, entries: set[str]) -> Iterator[None]:
        """Watch the entries of a policy, and collect their keys in `entries`."""
        date = self._state.wall()
        origins: list[PolicyRecord] = []  # These have watched all endpoints of the policy.
        for former_key, former in self.policies.items():
            if policy.endpoints.keys() <= former.endpoints.keys():
                origins.append(self.record.policies[former_key])
        for rule in chain.from_iterable(map(name_entries, policy.statements)):
            entry = entry_key(rule)
            if entry not in entries:
                entries.add(entry)
                origin = next((record for record in origins if entry in record.entries), None)
                self.record.add(key, entry, date, origin)
            yield

    async def _store(self, keeper: Keeper | None, *, everything: bool) -> None:
        async with self._updating:
            for count, (key, value) in enumerate(self.record.take_changes(everything=everything), 1):
                if keeper is not None:
                    await keeper.remember_with_batch(key, value)
                if count % STEP == 0:
                    await asyncio.sleep(0)


def _in_pieces(place: Place, ages: Mapping[bytes, float]) -> Iterator[tuple[list[bytes], float]]:
    """Yield the names of each address with its age, at most STEP at a time, and once if there are none."""
    for address, age in ages.items():
        names = place.names(address)
        for first in range(0, len(names) or 1, STEP):
            yield names[first : first + STEP], age


async def in_turns(steps: Iterable[None]) -> None:
    """Take small steps, with a turn of the loop after every STEP of them."""
    for count, _ in enumerate(steps, 1):
        if count % STEP == 0:
            await asyncio.sleep(0)
