"""A large state passes through memory in its packed form, and comes out as it went in."""

import asyncio
import tracemalloc
from itertools import chain

import pytest
from helpers.engine.core import BOUNDS, as_stored, leases
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.cache.aliases import Aliases
from dnsproxy.cache.caches import Caches
from dnsproxy.state import journal, packing
from dnsproxy.state.keeper import Keeper
from dnsproxy.state.store import Store
from dnsproxy.wire.names import from_text

NOW = 1_000.0
ENDPOINTS = [f"default/e{number}" for number in range(10)]

keys = st.tuples(st.sampled_from(ENDPOINTS[:3]), st.integers(0, 3))
changes = st.tuples(
    st.lists(st.sampled_from(ENDPOINTS[:3]), max_size=1), st.dictionaries(keys, st.integers(0, 2))
)


@given(st.lists(changes, max_size=8))
def test_later_changes_count_and_the_rows_of_an_endpoint_stay_together(history):
    pieces, expected = [], {}
    for serial, (cleared, counts) in enumerate(history):
        rows = {key: [(*key, serial)] * count for key, count in counts.items()}
        batch = journal.Batch()
        batch.tables["lookups"] = journal.Changes(cleared, rows)
        pieces += packing.pack(batch)
        expected = {key: value for key, value in expected.items() if key[0] not in cleared} | rows
    table = packing.replay(pieces)["lookups"]
    assert list(table) == sorted(chain(*expected.values()), key=lambda row: row[0])
    assert list(table) == list(table), "a second reader gets all rows too"


def test_an_endpoint_is_cleared_before_the_rows_that_were_packed_early():
    key, older, newer = ENDPOINTS[0], journal.Batch(), journal.Batch()
    older.tables["lookups"] = journal.Changes([], {(key, "old"): [(key, "old")]})
    rows = [(key, number) for number in range(packing.PIECE)]
    newer.tables["lookups"] = journal.Changes([key], {row: [row] for row in rows})
    packing.pack_early(newer)
    assert not newer.tables["lookups"].rows
    assert list(packing.replay([*packing.pack(older), *packing.pack(newer)])["lookups"]) == rows


class Memory:
    """The caches and aliases of a daemon."""

    def __init__(self):
        self.caches, self.aliases = Caches(**BOUNDS | {"zombies_per_endpoint": 10_000}), Aliases()
        for key in ENDPOINTS:
            self.caches.of(key)

    def fill(self, first=0, names=500):
        for key in ENDPOINTS:
            for number in range(first, first + names):
                name = from_text(f"n{number}.example.com")
                self.caches.of(key).learn(name, (number.to_bytes(4),), 60, NOW)
                self.caches.zombies[key].add(name, (10**6 + number).to_bytes(4), NOW)
                self.aliases.extend(key, b"\3cdn" + name, name, NOW + 60)
        return self

    def keeper(self, store, *, packs_early=True):
        changes = journal.Journal(self.caches, aliases=lambda: self.aliases)
        return Keeper(changes, store, clock=lambda: NOW, wall=lambda: NOW, packs_early=packs_early)

    def content(self):
        lookups = {key: leases(cache) for key, cache in self.caches.endpoints.items()}
        zombies = {key: sorted(map(as_stored, each)) for key, each in self.caches.zombies.items()}
        return lookups, zombies, sorted(self.aliases)


def on_disk(folder):
    stored, memory = Store(folder, streams=True).load(), Memory()
    assert stored.notes == []
    list(journal.restore(stored, memory.caches, 0.0, NOW))
    memory.aliases.restore(journal.aliases(stored, 0.0, NOW))
    return memory.content()


@pytest.fixture
def traced():
    """Return a function that tells the peak of the allocated memory since its last call."""

    def peak():
        _, most = tracemalloc.get_traced_memory()
        tracemalloc.clear_traces()
        return most

    tracemalloc.start()
    yield peak
    tracemalloc.stop()


async def test_what_changes_while_a_whole_batch_is_gathered_is_stored_too(tmp_path):
    memory = Memory().fill()
    keeper = memory.keeper(Store(tmp_path))
    async with asyncio.TaskGroup() as tasks:
        writing, number = tasks.create_task(keeper.flush()), 0
        while not writing.done() and number < 500:
            memory.fill(first=1_000 + number, names=1)
            name, address = from_text(f"n{number}.example.com"), (10**6 + number).to_bytes(4)
            assert memory.caches.zombies[ENDPOINTS[0]].forget(name, address, NOW)
            number += 1
            await asyncio.sleep(0)
    await keeper.close()
    assert on_disk(tmp_path) == memory.content()


async def test_a_whole_batch_that_finds_the_disk_full_loses_neither_the_old_state_nor_the_new(tmp_path):
    memory, store = Memory().fill(names=100), Store(tmp_path)
    keeper = memory.keeper(store)
    assert await keeper.flush()
    before = memory.content()

    async def limit_pages(pages):
        await keeper._in_thread(lambda: store._connection.execute(f"PRAGMA max_page_count = {pages}").close())

    await limit_pages(1)  # SQLite raises this to the present size.
    memory.fill(first=100)
    store.whole_due = True
    assert not await keeper.flush()
    assert "free some disk space" in keeper.problem
    assert on_disk(tmp_path) == before
    await limit_pages(10**6)
    await keeper.close()
    assert on_disk(tmp_path) == memory.content()


@pytest.mark.exhaustive
@pytest.mark.parametrize("steps", [5, 40, 10_000], ids=["in the lookups", "in the zombies", "in the write"])
async def test_a_whole_batch_that_is_cancelled_loses_nothing(tmp_path, steps):
    memory, store = Memory().fill(), Store(tmp_path)
    keeper = memory.keeper(store)
    async with asyncio.TaskGroup() as tasks:
        writing = tasks.create_task(keeper.flush())
        for _ in range(steps):
            if store.path.exists():
                break
            await asyncio.sleep(0)
        writing.cancel()
    await keeper.close()
    assert on_disk(tmp_path) == memory.content()


@pytest.mark.exhaustive
async def test_a_whole_batch_takes_less_than_half_the_memory_if_it_is_packed_early(tmp_path, traced):
    memory, peaks = Memory().fill(), {}
    for packs_early in (False, True):
        keeper = memory.keeper(Store(tmp_path), packs_early=packs_early)
        traced()
        await keeper.close()
        peaks[packs_early] = traced()
    assert peaks[True] < peaks[False] / 2


@pytest.mark.exhaustive
async def test_streamed_rows_are_the_same_and_take_less_than_half_the_memory(tmp_path, traced):
    await Memory().fill().keeper(Store(tmp_path)).close()
    peaks, checksums = {}, {}
    for streams in (False, True):
        traced()
        tables = Store(tmp_path, streams=streams).load().tables
        checksums[streams] = sum(map(hash, chain(*tables.values())))
        peaks[streams] = traced()
    assert checksums[True] == checksums[False]
    assert peaks[True] < peaks[False] / 2
