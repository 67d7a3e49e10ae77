"""The second load of a take-over adds only what is new, and gives what a second full load would give."""

import asyncio
import json
import random
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from math import inf
from unittest.mock import AsyncMock

import dns.asyncquery
import dns.message
import pytest
import yaml
from helpers.commands.program import free_port
from helpers.patience import PATIENCE, hold_calls, soon
from helpers.router.home import document
from helpers.variants import exhaustive_after

from dnsproxy import config
from dnsproxy.cache.aliases import Aliases
from dnsproxy.cache.lookups import LookupCache
from dnsproxy.daemon import app, build
from dnsproxy.daemon.embedding import beside_block
from dnsproxy.daemon.handover import Handover, Succession
from dnsproxy.daemon.reload import Reloader
from dnsproxy.errors import DocumentError
from dnsproxy.proxy.records import seen_rows
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.state import journal
from dnsproxy.state.keeper import Keeper
from dnsproxy.state.store import Store
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.network

ADDRESSES = {"a": "10.9.0.1", "b": "10.9.0.2", "c": "10.9.0.3"}  # This host would inherit loopback addresses.
GRANTABLE = [f"n{number}.granted.test" for number in range(3)]


class Site:
    """The files of two daemons, and what can happen to the `former` one."""

    def __init__(self, folder, seed):
        self.folder, self.rng, self.former = folder, random.Random(seed), None
        (folder / "policies.d").mkdir()
        self.choose_set()
        for name in ADDRESSES:
            self.toggle_file(name)
        self.port = free_port()
        chosen = {
            "listen": [f"127.0.0.1:{self.port}"],
            "upstream": {"servers": ["127.0.0.2"]},
            "sets": {"backend": "show"},
            "state": {"directory": "state"},
            "admin": {"socket": None, "listen": None},
        }
        self.settings = config.read(json.dumps(chosen), str(folder / "dnsproxy.yaml"))

    @asynccontextmanager
    async def running(self):
        async with app.embedded(self.settings, None, None, []) as self.former:
            yield

    async def take_over(self, prepare):
        async with AsyncExitStack() as stack:
            successor, serving = await app._open(
                self.settings, None, [], stack, take_over=True, embedded=True
            )
            prepare(successor)
            async with beside_block(successor, serving):
                pass

    def choose_set(self):
        """Write a policy that fills one of the user's sets."""
        chosen = f"4#inet#own#set{self.rng.randrange(5)}"
        selector = {"matchExpressions": [{"key": "app", "operator": "Exists"}]}
        policy = document(
            "EgressPolicy", "all", endpointSelector=selector, set=chosen, allow=["*.allowed.test"]
        )
        (self.folder / "policies.d/all.yaml").write_text(policy)

    def toggle_file(self, name):
        path = self.folder / f"policies.d/{name}.yaml"
        if path.exists():
            path.unlink()
        else:
            path.write_text(document("Endpoint", name, addresses=[ADDRESSES[name]]))

    def teach(self, name):
        """Give an endpoint an answer with a claim, an alias, a zombie and a refusal."""
        proxy, rng, now = self.former, self.rng, self.former.shown.clock()
        if place := proxy.plan.places.get(f"default/{name}"):
            asked, refused = (
                from_text(f"n{rng.randrange(9)}.{zone}.test") for zone in ("allowed", "refused")
            )
            address, idle = (bytes((20, 0, 0, rng.randrange(30))) for _ in range(2))
            elements = proxy.plan.observe(place.view, place.view.grants(asked), asked, (address,), 4000, now)
            proxy.plan.kernel.claim(elements)
            place.zombies.add(asked, idle, now)
            proxy.exchange.aliases.extend(place.key, b"\3cdn" + asked, asked, now + 4000)
            proxy.exchange.seen.query(place.key, refused, place.view.verdict(refused), now)

    async def toggle_added(self, name):
        if not await self.former.rules.added.remove(f"default/{name}"):
            added = yaml.safe_load(document("Endpoint", name, addresses=[ADDRESSES[name]]).strip("-\n"))
            with suppress(DocumentError):  # A file may have this endpoint.
                await self.former.rules.add(added, inf)

    async def live(self, steps):
        proxy, rng = self.former, self.rng
        events = {"answer": 20, "clean": 2, "grant": 3, "revoke": 3, "file": 3, "reload": 1, "add": 3}
        events |= {"set": 2, "write": 5, "rewrite": 1}
        for event in rng.choices([*events], [*events.values()], k=steps):
            name = rng.choice([*ADDRESSES])
            match event:
                case "answer":
                    self.teach(name)
                case "clean":
                    list(proxy.plan.caches.expire(lambda _: rng.random() < 0.5, inf, connections=True))
                case "grant":
                    await proxy.rules.grants.add(None, rng.choice(GRANTABLE), 443, 3600, "test")
                case "revoke" if grants := list(proxy.rules.grants):
                    await proxy.rules.grants.revoke(rng.choice(grants), "test")
                case "file":
                    self.toggle_file(name)
                case "set":
                    self.choose_set()
                    await proxy.reloader.catch_up()
                case "reload":
                    await proxy.reloader.catch_up()
                case "add":
                    await self.toggle_added(name)
                case "write" | "rewrite":
                    proxy.keeper._store.whole_due |= event == "rewrite"
                    assert await proxy.keeper.flush()


class FullLoads:
    """Reads the whole file whenever a successor loads it, as 0.11.0 does, and notes what both have then."""

    def __init__(self, site):
        self._site, self.successor = site, None
        self._caches, self._aliases, self._seen = build.make_caches(site.settings), Aliases(), Seen()
        self._claims, self._sets = set(), set()
        self.expected = self.found = None

    def follow(self, successor):
        self.successor = successor
        restore, drop = successor._restore, successor.plan.caches.drop

        def drop_in_both(key):
            drop(key)
            self._caches.drop(key)
            self._aliases.forget(key)

        async def restore_in_both(**options):
            result = await restore(**options)
            keys, exchange = [*successor.plan.places], successor.exchange
            self._load(keys, successor.shown.clock())
            self.expected = _content(keys, self._caches, self._aliases, self._seen)
            self.found = _content(keys, successor.plan.caches, exchange.aliases, exchange.seen)
            kernel = successor.plan.kernel
            self.expected |= {"claims": self._claims, "sets": self._sets}
            self.found |= {"claims": set(kernel.claims()), "sets": set(kernel.restored)}
            return result

        successor.plan.caches.drop, successor._restore = drop_in_both, restore_in_both

    def _load(self, keys, now):
        stored, offset = Store(self._site.folder / "state").load(), time.time() - now
        for key in keys:
            self._caches.of(key)
        list(journal.restore(stored, self._caches, offset, now))
        self._aliases.restore(journal.aliases(stored, offset, now))
        self._seen.restore(stored.memo, offset, now)
        self._claims.update(journal.claims(stored))
        self._sets.update(journal.sets(stored))


def _content(keys, caches, aliases, seen):
    return {
        key: (
            {(name, each) for name in caches.of(key).walk() for each in caches.of(key).addresses(name)},
            {(name, zombie.address) for zombie in caches.zombies[key] for name in zombie.names},
            {(alias.target, alias.owner) for alias in aliases.of_endpoint(key)},
            {entry.name: entry.times for entry in seen.names(key)},
        )
        for key in keys
    }


@pytest.fixture(autouse=True)
def _no_watcher(monkeypatch):
    monkeypatch.setattr(Reloader, "follow", AsyncMock())  # The tests decide when a daemon reads its files.


@asynccontextmanager
async def between_the_loads(site, monkeypatch, prepare):
    """Take over, and run the block after the successor's first load."""
    has_loaded, may_go_on = hold_calls(monkeypatch, Succession, "take")
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(site.take_over(prepare))
        await soon(has_loaded.wait())
        yield
        may_go_on.set()


@pytest.mark.parametrize("seed", exhaustive_after(6, range(40)))
async def test_a_successor_has_what_two_full_loads_would_give_it(tmp_path, monkeypatch, seed):
    site = Site(tmp_path, seed)
    full_loads = FullLoads(site)
    async with site.running():
        await site.live(site.rng.randrange(10, 60))
        async with between_the_loads(site, monkeypatch, full_loads.follow):
            await site.live(site.rng.randrange(30))
            granted = [grant.name for grant in site.former.rules.grants]
    assert full_loads.found == full_loads.expected
    successor = full_loads.successor
    assert [grant.name for grant in successor.rules.grants] == granted
    for key in successor.plan.places.keys() & {f"default/{name}" for name in ADDRESSES}:
        view = successor.plan.places[key].view
        assert {name for name in GRANTABLE if view.verdict(from_text(name)).allowed} == set(granted)


@pytest.mark.parametrize("history", ["unknown at first", "gone and back", "rewritten"])
async def test_an_endpoint_gets_the_rows_from_before_the_first_load(tmp_path, monkeypatch, history):
    site = Site(tmp_path, 0)
    full_loads = FullLoads(site)
    async with site.running():
        site.teach("a")
        if history != "gone and back":
            site.toggle_file("a")
        async with between_the_loads(site, monkeypatch, full_loads.follow):
            if history == "gone and back":
                site.toggle_file("a")
                await full_loads.successor.reloader.catch_up()
            site.toggle_file("a")
            site.former.keeper._store.whole_due = history == "rewritten"
    assert all(full_loads.found["default/a"])
    assert full_loads.found["claims"]
    assert full_loads.found == full_loads.expected


async def test_queries_do_not_wait_for_the_rows_of_the_first_load(tmp_path, monkeypatch):
    site, read = Site(tmp_path, 0), []

    def note_calls(owner, method):
        original = getattr(owner, method)
        monkeypatch.setattr(owner, method, lambda *words: read.append(words[1]) or original(*words))

    async with site.running():
        site.teach("a")
        async with between_the_loads(site, monkeypatch, lambda _: None):
            site.teach("b")
            note_calls(LookupCache, "load")
            note_calls(seen_rows._Reader, "read")
    (record,), row_of_refusals = read
    assert site.former.plan.caches.of("default/b").holds(record.name, *record.addresses)
    assert row_of_refusals == "seen/default/b"


@pytest.mark.parametrize("stopped_in_load", [1, 2])
async def test_a_successor_that_is_stopped_leaves_the_former_daemon_running(
    tmp_path, monkeypatch, stopped_in_load
):
    site, loads, load = Site(tmp_path, 0), [], Keeper.load

    async def load_and_stop(keeper, earlier):
        loads.append(earlier)
        if len(loads) == stopped_in_load:
            successor.stop()
        return await load(keeper, earlier)

    async with site.running():
        async with AsyncExitStack() as stack:
            successor, serving = await app._open(
                site.settings, None, [], stack, take_over=True, embedded=True
            )
            monkeypatch.setattr(Keeper, "load", load_and_stop)
            await soon(serving())
        assert not successor.ready.is_set()
        assert len(loads) == stopped_in_load  # Queries are not held for a take-over that will not happen.
        assert successor.keeper.problem is None
        query = dns.message.make_query("localhost", "A")
        assert await dns.asyncquery.udp(query, "127.0.0.1", PATIENCE, site.port)
        assert await site.former.keeper.flush()


async def test_a_successor_that_ends_before_its_first_step_changes_no_state(tmp_path, monkeypatch):
    site = Site(tmp_path, 0)
    async with site.running():
        manager = site.former.manager
        has_resumed, may_go_on = hold_calls(monkeypatch, Keeper, "resume")
        may_go_on.set()
        monkeypatch.setattr(manager.sharing, "note_repair", lambda: None)  # A repair would hide the change.
        collecting = manager._collect_requests.ask()
        (await asyncio.to_thread(Handover, site.settings.state.directory)).close()
        await soon(has_resumed.wait())
        assert not manager.sharing.adopts  # Otherwise an element that was added by hand would get a lease.
        await soon(collecting)
