"""A long audit: a month of it fits, and a small change of it writes little."""

import random
from itertools import islice

import pytest
from helpers.commands.admin_world import CI, World
from helpers.variants import exhaustive_after

from dnsproxy.proxy.records.seen import Seen
from dnsproxy.proxy.records.senders import UNKNOWN, Sender
from dnsproxy.rules.policy import Grants, Verdict
from dnsproxy.wire.names import from_text

REFUSED = Verdict(False, None, "no rule allows this name", Grants(), cnames=False)
AUDITED = Verdict(False, None, "no rule allows this name", Grants(), cnames=False, audited=True)
WEB = Sender("web.service", "www")
DAY = 86_400


class Disk(dict):
    def write(self, seen, now):
        """Write the changes, and return their size."""
        rows = {}
        list(seen.take(rows, now, 0.0, whole=False))
        for key, row in rows.items():
            if row is None:
                self.pop(key, None)
            else:
                self[key] = row
        return sum(len(row) for row in rows.values() if row)

    def restored(self):
        seen = Seen(entries=60)
        seen.restore(self, 0.0, 100.0 * DAY)
        return seen


def name_of(number):
    return from_text(f"n{number}.example.com")


def visit(seen, number, now, sender=None):
    seen.query(CI, name_of(number), AUDITED, now, sender)
    seen.connection(CI, (number.to_bytes(4), 6, 443), [name_of(number)], now, audited=True, sender=sender)


def content(seen):
    names = {(entry[:4], frozenset(seen.senders(CI, entry))) for entry in seen.names(CI)}
    connections = {(entry, frozenset(seen.senders(CI, entry))) for entry in seen.connections(CI)}
    return names, connections, set(seen.answers(CI))


def test_a_month_of_a_busy_laptop_fits_also_beside_later_refusals():
    seen, disk = World().exchange.seen, Disk()
    for number in range(15_000):
        visit(seen, number, number * DAY / 510)
    for number in range(15_000, 18_000):
        seen.query(CI, name_of(number), REFUSED, 29.5 * DAY)
    disk.write(seen, 29.9 * DAY)
    after = disk.restored()
    assert (len(after.names(CI)), len(after.connections(CI))) == (18_000, 15_000)


@pytest.mark.parametrize(("verdict", "limit"), [(REFUSED, 10), (AUDITED, 100)])
def test_only_audit_mode_has_the_higher_limit(verdict, limit):
    seen = Seen(entries=10, audited_entries=100)
    for number in range(1_000):
        seen.query(CI, name_of(number), verdict, number)
        assert min(number, limit) <= len(seen.names(CI)) <= 2 * limit + 1


def test_a_visit_writes_little_however_long_the_record_is():
    seen, disk = Seen(), Disk()
    for number in range(900):
        visit(seen, number, 0.0, WEB)
    size, written = disk.write(seen, 0.0), 0
    for now in range(1_000):
        visit(seen, now % 50, now, WEB)
        written += disk.write(seen, now)
        assert sum(map(len, disk.values())) < 2 * size
    assert written / 1_000 < size / 100


@pytest.mark.parametrize("seed", exhaustive_after(1, range(5)))
def test_the_disk_equals_the_memory_after_failed_writes_restarts_and_removals(seed):
    seen, disk, chance = Seen(entries=60), Disk(), random.Random(seed)
    for now in range(400):
        number, sender = chance.randrange(150), chance.choice([WEB, UNKNOWN])
        asked = name_of(chance.randrange(150))
        seen.query(CI, name_of(number), AUDITED, now, sender)
        seen.connection(CI, (number.to_bytes(4), 6, 443), [asked], now, audited=True, sender=sender)
        seen.answer(CI, "stripped", number.to_bytes(4), asked, now)
        if chance.random() < 0.005:
            seen.forget(CI)
        while chance.random() < 0.1:  # The batch is cancelled after some steps, or the disk is full.
            rows = {}
            list(islice(seen.take(rows, now, 0.0, whole=False), chance.randrange(8)))
            seen.give_back(rows)
        disk.write(seen, now)
        restored = disk.restored()
        assert content(restored) == content(seen)
        if chance.random() < 0.005:
            seen = restored
    seen.forget(CI)
    disk.write(seen, 400)
    assert disk == {}


def test_what_an_older_release_wrote_counts_and_the_updates_that_it_left_behind_go():
    seen, disk = Seen(), Disk()
    for number in range(50):
        visit(seen, number, 0.0)
    disk.write(seen, 0.0)
    visit(seen, 99, 1.0)
    disk.write(seen, 1.0)
    assert len(disk) == 2
    disk[f"seen/{CI}"] = b"[[], []]"
    after = disk.restored()
    assert after.names(CI) == []
    disk.write(after, 2.0)
    assert disk == {}


def test_a_listing_since_some_time_has_the_names_that_came_after_an_empty_one():
    seen = Seen()
    visit(seen, 1, 1.0)
    assert seen.names(CI, since=2.0) == []
    visit(seen, 2, 3.0)
    assert [entry.name for entry in seen.names(CI, since=2.0)] == [name_of(2)]
