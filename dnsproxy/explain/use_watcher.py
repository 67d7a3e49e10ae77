"""The task that keeps the record of use up to date, and stores it (docs/design/unused.md).

    every 5 seconds   It advances the stopwatch of each watched policy, takes over an edit, and enters the
                      uses that the proxy has noted.
    every minute      It looks whether the user's own rules restrict the endpoints that ours do not.
    every hour        It *sweeps*: it looks for the uses that nothing reports by itself.

For example, a client looks a name up once, and connects to its address all day. The lookup is entered within
seconds, and the sweeps find the later connections.

watched_policies.py decides which policies are watched, and entry_records.py what an edit does to a record.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.entry_records import EntryRecords
from dnsproxy.explain.status.enforcement import Mode, enforcement, is_filtered
from dnsproxy.explain.watched_policies import (
    WatchedPolicy,
    statements_to_watch,
    why_not_watched,
    why_unobserved,
)
from dnsproxy.linux import memory
from dnsproxy.namemanager.tracker import NOTES
from dnsproxy.observe.list_ages import ListAges
from dnsproxy.observe.use_record import RESOLUTION, Use, UseRecord
from dnsproxy.rules.allowing import allowing_lists
from dnsproxy.util.beat import beat

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.status.survey import Surveyor
    from dnsproxy.namemanager.plan import Place
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.state.keeper import Keeper

TICK: Final = 5.0  # seconds between two updates
LONGEST_TICK: Final = 60.0  # After a longer pause, the process was stopped and has watched nothing.
LOOK_PERIOD: Final = 60.0  # seconds between two looks for the user's rules, and for connections under them
STEP: Final = 200  # endpoints, entries or names in one turn of the loop


class UseWatcher:
    """Follows the policies in force, runs their stopwatches, and records the use of their entries."""

    def __init__(self, state: Daemon, surveyor: Surveyor) -> None:
        self.record = UseRecord()
        self.policies: dict[str, WatchedPolicy] = {}
        self.lists: dict[str, ListAges] = {}  # by path
        self.restricted_by_user: set[str] = set()  # the endpoints that the user's rules last restricted
        self._state = state
        self._surveyor = surveyor
        self._followed: InForce | None = None
        self._updated_at: float | None = None
        self._look_due_at = 0.0
        self._updating = asyncio.Lock()
        self._matched = 0  # addresses and names since the last pause, of all endpoints in a scan

    def restore(self, memo: Mapping[str, bytes]) -> None:
        """Take over the record of an earlier process."""
        self.record.restore(memo)
        self.policies, self.lists, self._followed = {}, {}, None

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
                if now >= self._look_due_at:
                    self._look_due_at = now + LOOK_PERIOD
                    await self.follow_own_rules()
                    # Those rules write no notes of use, and without zombies, no pass is planned.
                    if self.restricted_by_user and state.plan.caches.passes.next_at is None:
                        await state.tracker.pass_now()
                await self._store(keeper, everything=is_sweep_due)
                await beat(TICK)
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
                await self._follow_lists(force)
                await in_turns(self._follow(force))
                if self.lists:  # We were the last to hold the former tables.
                    await asyncio.to_thread(memory.trim)
            now, date = state.clock(), state.wall()
            for (policy, entry), at in state.exchange.used_entries.take().items():
                self._entries().give_own_record(policy, entry)
                if state.plan.force is not force:  # The entry may be newer than the rules that were followed.
                    self.record.add(policy, entry, date)
                self.record.note_use(policy, entry, date, max(0.0, now - at))

    async def follow_own_rules(self) -> None:
        """Bring `restricted_by_user` up to date, if the use of some policy depends on it."""
        is_needed = any(policy.unfiltered and not policy.unobserved for policy in self.policies.values())
        self.restricted_by_user = await self._surveyor.find_restricted_by_user() if is_needed else set()

    def why_unknown(self, policy: WatchedPolicy) -> str | None:
        """Return why the use of a policy's entries cannot be told at present."""
        return why_not_watched(policy, self.restricted_by_user, self._state.tracker.problem)

    def use_of(self, policy: str, entry: str) -> Use | None:
        """Return the record of an entry."""
        return self._entries().use_of(policy, entry)

    def _entries(self) -> EntryRecords:
        return EntryRecords(self.record, self.policies, self._state.wall)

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
            if self.why_unknown(policy) is None:
                observed.update(policy.endpoints)
        if observed and state.plan.caches.passes.next_at is None:  # Without zombies, no pass is planned.
            await state.tracker.pass_now()
        for key in observed:
            with suppress(DnsproxyError, OSError):  # A note lasts until the next sweep.
                await self.read_notes(key, with_zombies=False)

    def _count_time(self) -> None:
        """Advance the stopwatch of each policy that is watched."""
        state = self._state
        before, self._updated_at = self._updated_at, state.clock()
        if before is None or not self.policies or self._updated_at - before > LONGEST_TICK:
            return
        mode = enforcement(state, endpoint_gaps=False).mode
        if mode in (Mode.ENFORCING, Mode.AUDITING, Mode.SETS_ONLY) and state.plan.caches.passes.observing:
            for key, policy in self.policies.items():
                if self.why_unknown(policy) is None:
                    self.record.policies[key].watched += self._updated_at - before

    async def _follow_lists(self, force: InForce) -> None:
        """Work out the age of each line of the lists that are new or have changed."""
        with_lists = (statement for statement in force.policy.statements if statement.named_lists)
        tables = {
            listed.path: listed.table for each in with_lists for listed in allowing_lists(each).values()
        }
        lists = {}
        for path, table in tables.items():
            ages = self.lists.get(path)
            if ages is None or ages.table is not table:
                former = self.record.lists.get(path)
                if former is None:  # The file may have been renamed.
                    gone = (stored for other, stored in self.record.lists.items() if other not in tables)
                    former = next((stored for stored in gone if stored.digest == table.digest), None)
                ages = await asyncio.to_thread(ListAges, table, former)
                self.record.put_list(path, ages.stored)
            lists[path] = ages
        self.lists = lists

    def _follow(self, force: InForce) -> Iterator[None]:
        """Take over other rules, in steps."""
        state = self._state
        present: dict[str, WatchedPolicy] = {}
        for endpoint in force.endpoints.endpoints:
            if endpoint.key not in state.plan.places:  # It has gone since the last step.
                continue
            unobserved = why_unobserved(state.plan.policy, endpoint)
            filtered = is_filtered(state.settings.firewall, endpoint)
            for key, statement in statements_to_watch(force.policy, endpoint, state.exchange.seen.key_of):
                policy = present.setdefault(key, WatchedPolicy())
                policy.add_statement(statement, self.lists)
                policy.add_endpoint(endpoint, is_filtered=filtered, unobserved=unobserved)
            yield
        yield from self._entries().carry_over(present)
        self.record.keep_lists(self.lists)
        self.policies, self._followed, self._look_due_at = present, force, 0.0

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
