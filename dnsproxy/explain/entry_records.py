"""Finds the record of each entry of a policy, and carries it over an edit (docs/design/unused.md).

An entry is known by its name, and has a record of its own (observe/use_record.py). But a list file may have a
million lines. So the lines that came with one version of the file, a *generation*, share one record, and a
line gets its own only when it is used.

An edit must not make an entry look idle for longer than it was watched. So a new entry starts at zero. One
that comes from another policy, its *origin*, keeps its record only if the origin selected all endpoints of
the new policy. For example, `pypi.org` moves from a policy for `ci` to one for `ci` and `dev`. It starts at
zero, because nobody has watched whether `dev` needs it. Moved the other way, it keeps its record.
"""

from __future__ import annotations

from collections import Counter
from operator import attrgetter
from typing import TYPE_CHECKING

from dnsproxy.observe.use_record import PolicyRecord, Use, UseRecord
from dnsproxy.rules.allowing import entry_key, name_entries
from dnsproxy.rules.listed import irregular_rows

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from dnsproxy.explain.watched_policies import WatchedPolicy
    from dnsproxy.rules.listed import Listed


class EntryRecords:
    """Reads and changes a `record` that fits these `policies`. `wall` returns the date."""

    def __init__(
        self, record: UseRecord, policies: Mapping[str, WatchedPolicy], wall: Callable[[], float]
    ) -> None:
        self.record = record
        self.policies = policies
        self._wall = wall

    def use_of(self, policy: str, entry: str) -> Use | None:
        """Return the record of an entry. A line of a list shares one with its generation until it is used."""
        record, watched = self.record.policies.get(policy), self.policies.get(policy)
        if record is None:
            return None
        if entry in record.entries or watched is None:
            return record.entries.get(entry)
        return _shared_record(watched, record, entry)

    def give_own_record(self, policy: str, entry: str) -> None:
        """Let a line of a list have a copy of the record that it has shared so far."""
        use = self.use_of(policy, entry)
        if use is not None and entry not in self.record.policies[policy].entries:
            self.record.put(policy, entry, use)

    def carry_over(self, present: Mapping[str, WatchedPolicy]) -> Iterator[None]:
        """Make the record fit the `present` policies, in steps. Only the changed ones are looked at."""
        entries: dict[str, set[str]] = {}
        for key, policy in present.items():
            if key not in self.policies or self.policies[key].statements != policy.statements:
                yield from self._add_entries(key, policy, entries.setdefault(key, set()))
        for key, kept in entries.items():  # Only now, because an entry may have moved to another policy.
            yield from self._forget_others(key, present[key], kept)
        self.record.limit_absent(present)

    def _add_entries(self, key: str, policy: WatchedPolicy, entries: set[str]) -> Iterator[None]:
        """Watch the entries of a policy, and collect their keys in `entries`."""
        date = self._wall()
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
                        self.give_own_record(other, entry)
                    self.record.add(key, entry, date, _first_with(entry, origins.values()))
                yield
        if policy.lists:
            yield from self._add_lists(key, policy, entries, origins.values())

    def _add_lists(
        self, key: str, policy: WatchedPolicy, entries: set[str], origins: Collection[PolicyRecord]
    ) -> Iterator[None]:
        """Watch the generations of a policy's lists, and collect their keys in `entries`."""
        record, date = self.record.policies.setdefault(key, PolicyRecord()), self._wall()
        # A line that has moved here brings its own record, or it would look as unused as its generation.
        for origin in origins:
            for entry in list(origin.entries):
                if _is_in_lists(policy, entry) and self.use_of(key, entry) is None:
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
        record, date = self.record.policies[key], self._wall()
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
            if entry not in kept and _shared_record(policy, record, entry) in (None, record.entries[entry]):
                self.record.forget(key, entry)
            yield


def _is_in_lists(policy: WatchedPolicy, entry: str) -> bool:
    return any(listed.with_text(f"{entry}.") for listed in policy.lists)


def _shared_record(policy: WatchedPolicy, record: PolicyRecord, entry: str) -> Use | None:
    """Return the record of the oldest generation of a policy's lists that has an entry."""
    found: list[Use] = []
    for listed, ages in policy.lists.items():
        keys = map(ages.key, listed.with_text(f"{entry}."))
        found += (record.entries[key] for key in keys if key in record.entries)
    return min(found, key=attrgetter("added", "added_date"), default=None)


def _first_with(entry: str, records: Iterable[PolicyRecord]) -> PolicyRecord | None:
    return next((record for record in records if entry in record.entries), None)
