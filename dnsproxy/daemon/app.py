"""The composition root: builds every object, starts every task, and handles signals.

Nothing answers before everything stands: texts checked, addresses bound, the state read, the kernel's sets
read back and repaired. What fails on the way is one message and an exit code, and nothing is left half done.

One TaskGroup holds all tasks. Where another instance hands over to this one (see handover.py), it goes on
serving until all of the above is done here; nothing leaves a set before it has ended.
"""

from __future__ import annotations

import asyncio
import gc
import signal
import time
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import TYPE_CHECKING, TypeAlias, cast

import structlog

from dnsproxy import config as settings
from dnsproxy.admin.server import read_token, serve
from dnsproxy.admin.state import State as Shown
from dnsproxy.cache.gc import Collector
from dnsproxy.daemon import build, eventloop, logs
from dnsproxy.daemon.handover import Succession
from dnsproxy.daemon.reload import Reloader
from dnsproxy.daemon.tasks import Companions
from dnsproxy.dyndns.service import Domains, make_sync
from dnsproxy.linux import host, memory
from dnsproxy.linux.systemd import notify, reassure_watchdog
from dnsproxy.observe.reach import reach
from dnsproxy.observe.refused import RefusedConnections
from dnsproxy.proxy.warmup import WarmUp, targets
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.rulebook import Rulebook
from dnsproxy.state import journal
from dnsproxy.state.storage import SharedStorage
from dnsproxy.util import files

if TYPE_CHECKING:
    import socket
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from dnsproxy.config import Config, PolicySection
    from dnsproxy.daemon.build import UpstreamSource
    from dnsproxy.daemon.handover import Handover
    from dnsproxy.firewall.elements import TableId
    from dnsproxy.namemanager.governor import FirewallBackend
    from dnsproxy.namemanager.writer import Sets
    from dnsproxy.nftables.sets import NftSets
    from dnsproxy.observe.querylog import Fan
    from dnsproxy.proxy.servers import Routes, Server
    from dnsproxy.sources.files import Loaded
    from dnsproxy.state.store import Store

    Companion: TypeAlias = tuple[str, Callable[[], Awaitable[None]]]

TICK = 0.05  # seconds between two looks at what is overdue
FIRST_REPAIR = 20.0  # seconds that the start waits for the first repair: enough for 10,000 endpoints
REFUSALS = "log of refused connections"  # a companion
LAST_ANSWERS = 2.0  # seconds that a stop waits for queries in flight

log = structlog.get_logger("dnsproxy")


def run(config: Config, *, config_path: Path, take_over: bool = False) -> int:
    """Run the proxy until it is told to stop; return the exit code."""
    logs.configure(config.log.level, config.log.format)
    for note in config.notes:
        log.warning("a setting has no effect", note=str(note))
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        # Until there is something to reload or tell; the default is to die.
        signal.signal(number, signal.SIG_IGN)
    return eventloop.run(_serve(config, config_path, take_over=take_over))


async def _serve(config: Config, path: Path, *, take_over: bool) -> None:
    async with AsyncExitStack() as stack:
        seen = {"policies": files.signature([config.policy.directory])}
        loaded = await asyncio.to_thread(load_documents, config)
        local = await asyncio.to_thread(host.read)
        settings.check_loops(config, local)
        token = read_token(config.admin.token_file) if config.admin.token_file else b""
        store, former = await build.open_store(config, stack, take_over=take_over)
        handed = await asyncio.to_thread(former.prepare) if former else []
        listening = build.open_listeners(config, handed, stack)
        upstream = build.UpstreamSource(local)
        await upstream.start(config, stack)
        seen["upstreams"] = files.signature(upstream.watched(config))
        upstream.current = upstream.routes(config)
        lock = build.lock_table(config, handed) if config.sets.backend != "show" else None
        if lock is not None:
            stack.callback(lock.close)
        sets = await build.open_sets(config, handed)
        stack.push_async_callback(sets.close)
        firewall = await _open_firewall(config, sets)
        proxy = Proxy(config, path, sets, firewall, loaded, upstream, store, token, lock)
        await proxy.run(listening, seen, former)


async def _open_firewall(config: Config, sets: Sets) -> FirewallBackend | None:
    if not sets.enforces:
        return None
    from dnsproxy.daemon import firewall as plane  # noqa: PLC0415 - it loads pyroute2

    return await plane.open_plane(config, cast("NftSets", sets))


class Proxy:
    """The running proxy: built, started and stopped; and how the rules and servers in force change."""

    def __init__(
        self,
        config: Config,
        path: Path,
        sets: Sets,
        firewall: FirewallBackend | None,
        loaded: Loaded,
        upstream: UpstreamSource,
        store: Store | None,
        token: bytes,
        lock: socket.socket | None,
    ) -> None:
        self._config = config
        self._servers = upstream
        self._rules = Rulebook(config.policy, loaded, upstream.local)
        self._stop = asyncio.Event()
        self._served: list[str] = []
        caches = build.make_caches(config)
        self._plan = build.make_plan(config, self._rules.force, caches)
        self._manager = build.make_manager(config, self._plan, sets, collector := Collector(caches), firewall)
        rules, manager = self._rules, self._manager
        self._exchange = build.make_exchange(
            config, self._plan, manager, rules.force, rules.ask_machine, upstream.current
        )
        self._sockets = build.make_upstreams(config, upstream.current, self._exchange)
        self._tracker = build.make_tracker(caches, lambda: self._rules.force.endpoints)
        self._keeper = build.make_keeper(store, self._plan, self._exchange) if store else None
        self._rules.serve(self._exchange, self._manager, self._keeper)
        storage = SharedStorage(self._keeper) if self._keeper else None
        self._domains = Domains(lambda: make_sync(config, storage))
        self._domains.update(loaded.records)
        self._reloader = Reloader(config, path, loaded, upstream, self._enforce, self._ask)
        self._refused = RefusedConnections(self._plan, self._exchange.seen)
        self._writer, events = build.make_events(config, self._exchange, self._refused, rules.grants)
        self._listeners = build.make_listeners(config, self._exchange, self._rules.owner)
        self._companions = Companions()
        self._administration = AsyncExitStack()
        self._administer = partial(self._serve_admin, self._shown(sets, collector, events), token)
        self._succession: Succession | None = None
        if store and self._keeper:
            self._succession = Succession(
                store, self._keeper, self._manager, sets, lock, self._listeners, self._domains,
                self._let_go, self._take_back,
            )  # fmt: skip

    def _shown(self, sets: Sets, collector: Collector, events: Fan) -> Shown:
        """Return what the admin API looks at."""
        return Shown(
            plan=self._plan,
            manager=self._manager,
            exchange=self._exchange,
            collector=collector,
            sets=sets,
            endpoints=lambda: self._rules.force.endpoints,
            servers=lambda: self._servers.current,
            events=events,
            refused=self._refused.counts,
            tracker=self._tracker,
            store=lambda: self._keeper.status() if self._keeper else None,
            faults=lambda: self._reloader.faults,
            broken=self._broken,
            reach=reach,
            link=host.link_of,
            listening=lambda: self._served,
            reload=self._reloader.now,
            reloaded=lambda: (self._reloader.succeeded, self._reloader.ended_at),
            add=self._rules.add,
            remove=self._rules.added.remove,
            folder=lambda: self._reloader.config.policy.directory,
            drafting=asyncio.Lock(),
            grants=self._rules.grants,
            domains=lambda: self._domains.sync,
            clock=asyncio.get_running_loop().time,
            wall=time.time,
        )

    # -- from start to end ------------------------------------------------------------------------------

    async def run(
        self, sockets: list[socket.socket], seen: dict[str, files.Signature], former: Handover | None
    ) -> None:
        """Serve until a signal, or another instance, says stop; then finish what is in flight."""
        self._handle_signals()
        former_tables = await self._restore()
        if former is not None:
            self._manager.pause_deletions()
        async with asyncio.TaskGroup() as tasks, self._companions:
            core = [tasks.create_task(self._manager.run()), tasks.create_task(self._keep_time())]
            self._start_early(seen)
            await self._until_enforcing()
            for table in former_tables if former is None and self._manager.writer.sets.enforces else ():
                from dnsproxy.daemon import firewall as plane  # noqa: PLC0415 - it loads pyroute2

                await plane.leave(cast("NftSets", self._manager.writer.sets), table)
            if former is not None and self._succession is not None:
                await self._succession.take(former)
                await self._restore()
            else:
                await self._administer(replace=False)
            self._served = list(map(str, build.addresses_of(sockets)))
            await self._listeners.serve(sockets)
            if former is not None:
                former.confirm(sockets)
            self._start_late(sockets, former)
            _start_collector()
            log.info("ready", listen=self._served, **self._rules.summary())
            self._rules.note()
            notify("READY=1")
            await self._stop.wait()
            await self._wind_down()
            for task in core:
                task.cancel()
        self._listeners.close()
        self._rules.close()
        await self._sockets.close()
        if self._keeper is not None:
            await self._keeper.close()
        if self._writer is not None:
            await asyncio.to_thread(self._writer.stop)
        log.info("stopped; the sets stay as they are")

    def _start_early(self, seen: dict[str, files.Signature]) -> None:
        """Start the companions that are needed before the first query."""
        start = self._companions.start
        start("reload", self._reloader.run)
        for kind, signature in seen.items():
            start(kind, partial(self._reloader.follow, kind, signature))
        start("addresses", self._follow_addresses)
        start("health", self._watch_servers)
        start("watchdog", reassure_watchdog)

    def _start_late(self, sockets: list[socket.socket], former: Handover | None) -> None:
        """Start the companions that may wait until queries are answered."""
        start, interval = self._companions.start, self._config.warm_up.interval
        start("connections", self._tracker.run)
        start("domains", self._domains.run)
        start("endpoints", self._rules.added.run)
        start("grants", self._rules.grants.run)
        self._follow_refusals()
        if self._keeper is not None and self._succession is not None:
            start("state", self._keeper.run)
            start("handover", partial(self._succession.offer, sockets, self._stop.set))
            if former is not None:
                start("former", partial(self._succession.outlive, former))
                self._administer_again()
        if interval is not None:
            start("warm-up", WarmUp(self._exchange, lambda: targets(self._rules.force), interval).run)

    def _broken(self) -> dict[str, str]:
        """Return the parts beside DNS that do not work, each with the reason."""
        problems = {"upstream": self._exchange.problem, "events": self._writer and self._writer.problem}
        return self._companions.faults | {part: problem for part, problem in problems.items() if problem}

    async def _restore(self) -> set[TableId]:
        """Learn what the last process knew, and keep none of the rows. Twice is harmless.

        Return the tables of our own sets by former settings.
        """
        if self._keeper is None:
            return set()
        state, now = await self._keeper.load(), asyncio.get_running_loop().time()
        offset = time.time() - now
        for note in state.notes:
            log.warning("the state on disk", note=note)
        self._rules.restore(state.memo)  # first, since rows of unknown endpoints are skipped
        for _ in journal.restore(state, self._plan.caches, offset, now):
            await asyncio.sleep(0)
        self._exchange.aliases.restore(journal.aliases(state, offset, now))
        self._exchange.seen.restore(state.memo, offset, now)
        self._plan.kernel.restore(journal.claims(state), journal.sets(state))
        ours = {(spec.family, spec.table) for spec in journal.sets(state) if spec.ours}
        return ours - {self._config.sets.table}

    def _handle_signals(self) -> None:
        handlers: dict[int, Callable[[], object]] = {
            signal.SIGHUP: partial(self._reloader.tell, "settings"),
            signal.SIGUSR1: self._tell,
            signal.SIGUSR2: self._writer.reopen if self._writer else lambda: None,
            signal.SIGTERM: self._stop.set,
            signal.SIGINT: self._stop.set,
        }
        for number, handler in handlers.items():
            asyncio.get_running_loop().add_signal_handler(number, handler)

    async def _until_enforcing(self) -> None:
        """Wait for the first repair; where the kernel refuses, start all the same, which fails closed."""
        for _ in range(round(FIRST_REPAIR / TICK)):
            if self._manager.ready.is_set():
                return
            if self._manager.problem is not None:
                break
            await asyncio.sleep(TICK)
        log.warning("the sets are not enforced yet; allowed names are answered SERVFAIL until they are")

    async def _serve_admin(self, shown: Shown, token: bytes, *, replace: bool) -> None:
        """Answer to the admin API, metrics and health checks; `replace` what another instance left."""
        admin, metrics = self._config.admin, self._config.metrics
        served = serve(
            shown,
            path=admin.socket,
            listen=admin.listen,
            token=token,
            metrics=metrics.listen,
            per_endpoint=metrics.per_endpoint,
            replace=replace,
        )
        await self._administration.enter_async_context(served)

    def _administer_again(self) -> None:
        """Serve the admin API as soon as the other instance has let go of its addresses."""
        self._companions.start("administration", partial(self._administer, replace=True))

    def _follow_refusals(self) -> None:
        """Have the kernel report refused packets, if the daemon keeps the firewall."""
        if self._config.firewall.governs:
            from dnsproxy.nftables import nflog  # noqa: PLC0415 - few gateways, many hosts

            self._companions.start(REFUSALS, partial(nflog.follow, self._refused.add))

    async def _let_go(self) -> None:
        """Close everything that only one instance can have open, for a newer one."""
        await self._administration.aclose()
        await self._companions.stop(REFUSALS)

    def _take_back(self) -> None:
        """Open it again, since the newer instance did not stay."""
        self._administer_again()
        self._follow_refusals()

    async def _wind_down(self) -> None:
        """Take no more queries, and answer those that were taken."""
        notify("STOPPING=1")
        await self._administration.aclose()
        self._listeners.pause()
        for _ in range(round(LAST_ANSWERS / TICK)):
            if not (
                self._exchange.flights.waiting
                or self._manager.status()["waiting"]
                or self._listeners.connections
            ):
                break
            await asyncio.sleep(TICK)
        for sink, wire, peer in self._exchange.stop(asyncio.get_running_loop().time()):
            sink.send(wire, peer)

    # -- tasks ------------------------------------------------------------------------------------------

    async def _keep_time(self) -> None:
        """End attempts and queries whose time is over."""
        while True:
            await asyncio.sleep(TICK)
            for sink, wire, peer in self._exchange.expire(asyncio.get_running_loop().time()):
                sink.send(wire, peer)

    async def _watch_servers(self) -> None:
        """Log once when a server stops answering, and once when it is back."""
        silent: set[Server] = set()
        while True:
            await asyncio.sleep(1.0)
            now = {server for server in self._servers.current if server.is_down}
            for server in now - silent:
                hint = "see that it runs and that this host can reach it; until it answers it is asked last"
                reason = server.problem or "no answer"
                log.warning("upstream does not answer", server=str(server), reason=reason, hint=hint)
            for server in silent - now:
                log.info("upstream answers again", server=str(server))
            silent = now

    async def _follow_addresses(self) -> None:
        async with aclosing(host.changes(log.warning)) as found:
            async for local in found:
                if local != self._servers.local:
                    self._servers.local = local
                    self._rules.on_host(local)
                    self._domains.look_again()

    # -- changes of what is in force ----------------------------------------------------------------------

    def _enforce(self, section: PolicySection, loaded: Loaded) -> None:
        self._rules.change(section, loaded)
        self._domains.update(loaded.records)

    def _ask(self, routes: Routes) -> None:
        if not routes.same_as(self._servers.current):
            self._exchange.answers.outdate(asyncio.get_running_loop().time())
            self._plan.opened.packets.clear()
        self._servers.current = routes
        self._sockets.update(tuple(routes))
        self._exchange.flights.set_routes(routes)
        log.info("upstreams in force", servers=[str(server) for server in routes])

    # -- the log ------------------------------------------------------------------------------------------

    def _tell(self) -> None:
        log.info(
            "statistics",
            queries=self._exchange.counts,
            sets=self._manager.status(),
            names=sum(map(len, self._plan.caches.endpoints.values())),
            faults=sorted(self._reloader.faults.values()),
            **self._rules.summary(),
        )


def _start_collector() -> None:
    """Start Python's collector of cycles, which is off until now, so that it does not stop the loop.

    A full pass walks every lease: 430 ms were measured at 200,000 pairs, and passes come with growth. What
    is kept for long here has no cycles, so full passes are as good as switched off; young objects are still
    looked at, some thousands at a time, a few milliseconds at most.
    """
    memory.trim()
    gc.freeze()
    gc.set_threshold(2_000, 5, 1_000_000)
    gc.enable()
