"""The task that keeps the record of use up to date, and stores it (docs/design/unused.md)."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.status.enforcement import Mode, enforcement, is_filtered
from dnsproxy.explain.unused import why_unobserved
from dnsproxy.linux import memory
from dnsproxy.namemanager.tracker import NOTES
from dnsproxy.observe.list_ages import ListAges
from dnsproxy.observe.use_record import RESOLUTION, PolicyRecord, Use, UseRecord
from dnsproxy.rules.allowing import allowing_lists, entry_key, name_entries, policy_key
from dnsproxy.rules.listed import Listed, irregular_rows
from dnsproxy.util.beat import beat

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.status.survey import Surveyor
    from dnsproxy.namemanager.plan import Place
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.snapshot import InForce
    from dnsproxy.rules.statements import Statement
    from dnsproxy.state.keeper import Keeper

TICK: Final = 5.0  # seconds between two updates
LONGEST_TICK: Final = 60.0  # After a longer pause, the process was stopped and has watched nothing.
LOOK_PERIOD: Final = 60.0  # seconds between two looks for the user's rules, and for connections under them
STEP: Final = 200  # endpoints, entries or names in one turn of the loop


@dataclass(slots=True)
class WatchedPolicy:
    """A policy that selects endpoints. `unobserved` says why one of them can use it unseen."""

    statements: set[Statement] = field(default_factory=set)
    endpoints: dict[str, Endpoint] = field(default_factory=dict)
    unobserved: str | None = None
    lists: dict[Listed, ListAges] = field(default_factory=dict)
    unfiltered: set[str] = field(default_factory=set)  # the endpoints that only the user's rules can restrict

    def has_line(self, entry: str) -> bool:
        """Tell whether one of its lists has an entry."""
        return any(listed.with_text(f"{entry}.") for listed in self.lists)

    def shared_record(self, record: PolicyRecord, entry: str) -> Use | None:
        """Return the record of the oldest generation of its lists that has an entry."""
        found: list[Use] = []
        for listed, ages in self.lists.items():
            keys = map(ages.key, listed.with_text(f"{entry}."))
            found += (record.entries[key] for key in keys if key in record.entries)
        return min(found, key=attrgetter("added", "added_date"), default=None)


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
                self._give_own_record(policy, entry)
                if state.plan.force is not force:  # The entry may be newer than the rules that were followed.
                    self.record.add(policy, entry, date)
                self.record.note_use(policy, entry, date, max(0.0, now - at))

    async def follow_own_rules(self) -> None:
        """Bring `restricted_by_user` up to date, if the use of some policy depends on it."""
        is_needed = any(policy.unfiltered and not policy.unobserved for policy in self.policies.values())
        self.restricted_by_user = await self._surveyor.find_restricted_by_user() if is_needed else set()

    def why_unknown(self, policy: WatchedPolicy) -> str | None:
        """Return why the use of a policy's entries cannot be told at present."""
        if policy.unobserved or not policy.unfiltered:
            return policy.unobserved
        if keys := policy.unfiltered - self.restricted_by_user:
            return f"no firewall is known to restrict {min(keys)}, so its connections are not seen"
        return self._state.tracker.problem

    def use_of(self, policy: str, entry: str) -> Use | None:
        """Return the record of an entry. A line of a list shares one with its generation until it is used."""
        record, watched = self.record.policies.get(policy), self.policies.get(policy)
        if record is None:
            return None
        if entry in record.entries or watched is None:
            return record.entries.get(entry)
        return watched.shared_record(record, entry)

    def _give_own_record(self, policy: str, entry: str) -> None:
        use = self.use_of(policy, entry)
        if use is not None and entry not in self.record.policies[policy].entries:
            self.record.put(policy, entry, use)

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
        """Take over other rules, in steps. Only the entries of changed policies are looked at."""
        state = self._state
        present: dict[str, WatchedPolicy] = {}
        for endpoint in force.endpoints.endpoints:
            if endpoint.key not in state.plan.places:  # It has gone since the last step.
                continue
            unobserved = why_unobserved(state, endpoint)
            for statement in force.policy.selecting(endpoint):
                if endpoint.caveat is not None and endpoint.caveat.shared and not statement.requirements:
                    continue  # A policy for all containers does not mean those in the host's network.
                if rule := next(name_entries(statement), None):
                    key = policy_key(rule, endpoint, state.exchange.seen.key_of)
                    policy = present.setdefault(key, WatchedPolicy())
                    if statement not in policy.statements:  # Finding the lists takes a look at each entry.
                        policy.statements.add(statement)
                        for listed in allowing_lists(statement).values():
                            policy.lists[listed] = self.lists[listed.path]
                    policy.endpoints[endpoint.key] = endpoint
                    policy.unobserved = policy.unobserved or unobserved
                    if not is_filtered(state.settings.firewall, endpoint):
                        policy.unfiltered.add(endpoint.key)
            yield
        entries: dict[str, set[str]] = {}
        for key, policy in present.items():
            if key not in self.policies or self.policies[key].statements != policy.statements:
                yield from self._add_entries(key, policy, entries.setdefault(key, set()))
        for key, kept in entries.items():  # Only now, because an entry may have moved to another policy.
            yield from self._forget_others(key, present[key], kept)
        self.record.limit_absent(present)
        self.record.keep_lists(self.lists)
        self.policies, self._followed, self._look_due_at = present, force, 0.0

    def _add_entries(self, key: str, policy: WatchedPolicy, entries: set[str]) -> Iterator[None]:
        """Watch the entries of a policy, and collect their keys in `entries`."""
        date = self._state.wall()
        origins: dict[str, PolicyRecord] = {}  # These have watched all endpoints of the policy.
        for former_key, former in self.policies.items():
            if policy.endpoints.keys() <= former.endpoints.keys():
                origins[former_key] = self.record.policies[former_key]
        had_lists = [
            other for other in (key, *origins) if other in self.policies and self.policies[other].lists
        ]

        for statement in policy.statements:
            for entry in map(entry_key, name_entries(statement, irregular_rows)):
                if entry not in entries:
                    entries.add(entry)
                    for other in had_lists:  # The entry may have been a line of a list.
                        self._give_own_record(other, entry)
                    self.record.add(key, entry, date, _first_with(entry, origins.values()))
                yield
        if policy.lists:
            yield from self._add_lists(key, policy, entries, origins.values())

    def _add_lists(
        self, key: str, policy: WatchedPolicy, entries: set[str], origins: Collection[PolicyRecord]
    ) -> Iterator[None]:
        """Watch the generations of a policy's lists, and collect their keys in `entries`."""
        record, date = self.record.policies.setdefault(key, PolicyRecord()), self._state.wall()
        # A line that has moved here brings its own record, or it would look as unused as its generation.
        for origin in origins:
            for entry in list(origin.entries):
                if policy.has_line(entry) and self.use_of(key, entry) is None:
                    self.record.add(key, entry, date, origin)
                yield
        for listed, ages in policy.lists.items():
            generations = ages.keys(listed)
            if record.entries.keys().isdisjoint(generations):
                yield from self._merge_records(key, listed, generations)
            entries.update(generations)
            for generation in generations:
                self.record.add(key, generation, date, _first_with(generation, origins))
                yield

    def _merge_records(self, key: str, listed: Listed, generations: list[str]) -> Iterator[None]:
        """Let a list take over the commonest record of its lines. Release 0.6.0 had one for each of them."""
        record, date = self.record.policies[key], self._state.wall()
        never_used: Counter[Use] = Counter()
        without_record = listed.count()
        for entry in list(record.entries):
            if listed.with_text(f"{entry}."):
                without_record -= 1
                if record.entries[entry].used is None:
                    never_used[record.entries[entry]] += 1
            yield
        if not never_used:
            return
        ((commonest, count),) = never_used.most_common(1)
        if count <= without_record:  # Merging would add more records than it saves.
            return
        for number in listed.numbers():
            self.record.add(key, listed.written(number), date)  # A new line must not get the common age.
            yield
        for generation in generations:
            self.record.put(key, generation, commonest)

    def _forget_others(self, key: str, policy: WatchedPolicy, kept: set[str]) -> Iterator[None]:
        """Forget the entries that a policy has no longer, and the records that only repeat a shared one."""
        record = self.record.policies[key]
        for entry in list(record.entries):
            if entry not in kept and policy.shared_record(record, entry) in (None, record.entries[entry]):
                self.record.forget(key, entry)
            yield

    async def _store(self, keeper: Keeper | None, *, everything: bool) -> None:
        async with self._updating:
            for count, (key, value) in enumerate(self.record.take_changes(everything=everything), 1):
                if keeper is not None:
                    await keeper.remember_with_batch(key, value)
                if count % STEP == 0:
                    await asyncio.sleep(0)


def _first_with(entry: str, records: Iterable[PolicyRecord]) -> PolicyRecord | None:
    return next((record for record in records if entry in record.entries), None)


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
