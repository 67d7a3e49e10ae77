"""`dnsproxy dyndns`: DynDNS without the proxy, and without any rights.

It can be asked like the proxy: by the admin socket, metrics and health checks, as far as they concern the
records. A fault in one of these parts does not end the others.
"""

from __future__ import annotations

import asyncio
import signal
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING

import structlog

from dnsproxy.admin.records import Reload, serve_records
from dnsproxy.admin.server import read_token
from dnsproxy.daemon import eventloop, logs
from dnsproxy.daemon.tasks import Companions
from dnsproxy.dyndns.service import Domains, make_sync
from dnsproxy.errors import DocumentError
from dnsproxy.linux import host
from dnsproxy.linux.systemd import notify, reassure_watchdog
from dnsproxy.sources.files import load_domains
from dnsproxy.state.storage import open_storage
from dnsproxy.util import files
from dnsproxy.util.watching import FileWatcher

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.config import Config
    from dnsproxy.dyndns.sync import Sync

log = structlog.get_logger("dnsproxy")


def run(config: Config) -> int:
    """Run DynDNS alone until a signal stops it; return the exit code."""
    logs.configure(config.log.level, config.log.format)
    for note in config.notes:
        log.warning("check this setting", note=str(note))
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # the default is to die
    return eventloop.run(_run(config))


async def _run(config: Config) -> None:
    seen, found = files.signature([config.policy.directory]), load_domains(config)
    storage = open_storage(config.state.directory) if config.state.directory else None
    domains = Domains(lambda: make_sync(config, storage))
    domains.update(found)
    stop, reload, loop = asyncio.Event(), asyncio.Event(), asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGHUP, reload.set)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    watcher = FileWatcher(lambda: [config.policy.directory])
    read = partial(_read, config, domains, watcher, asyncio.Lock())
    async with Companions() as companions:
        companions.start("domains", domains.run)
        companions.start("documents", partial(_follow, watcher, seen, reload))
        companions.start("reload", partial(_reload, read, reload))
        companions.start("addresses", partial(_follow_addresses, domains))
        companions.start("administration", partial(administer, config, lambda: domains.sync, read))
        companions.start("watchdog", reassure_watchdog)
        # The first turn of the companions opens the admin socket, which `systemctl reload` needs at once.
        await asyncio.sleep(0)
        log.info("ready", domains=len(found.domains))
        notify("READY=1")
        await stop.wait()
        notify("STOPPING=1")
    if storage is not None:
        await storage.close()
    log.info("stopped; the records stay as they are")


async def _follow(watcher: FileWatcher, seen: files.Signature, reload: asyncio.Event) -> None:
    async for _ in watcher.changes(seen):
        reload.set()


async def _reload(read: Reload, reload: asyncio.Event) -> None:
    """Read the documents again after each change and each SIGHUP."""
    while True:
        await reload.wait()
        reload.clear()
        await read()


async def _read(config: Config, domains: Domains, watcher: FileWatcher, reading: asyncio.Lock) -> list[str]:
    """Put the documents in force, and return their errors."""
    async with reading:
        await watcher.note_reading()
        try:
            found = await asyncio.to_thread(load_domains, config)
        except DocumentError as error:
            log.error("reload failed; keeping the previous configuration", error=str(error))  # noqa: TRY400
            watcher.retry_if_transient(error.problems)
            return [str(error)]
        domains.update(found)
    log.info("documents loaded", domains=len(found.domains))
    return list(map(str, found.faults))


async def _follow_addresses(domains: Domains) -> None:
    async with aclosing(host.changes(log.warning)) as found:
        async for addresses in found:
            domains.on_addresses(addresses)


async def administer(config: Config, sync: Callable[[], Sync | None], reload: Reload | None = None) -> None:
    """Answer to the admin API, metrics and health checks until cancelled."""
    token = read_token(config.admin.token_file) if config.admin.token_file else b""
    where = {"path": config.admin.socket, "listen": config.admin.listen, "metrics": config.metrics.listen}
    async with serve_records(sync, reload, token=token, **where):
        await asyncio.Event().wait()
