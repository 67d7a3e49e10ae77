"""Those steps of a start that depend on the way in which the daemon runs. `app._open` has their order."""

from __future__ import annotations

import asyncio
import os
from enum import Enum, auto
from socket import SOCK_STREAM
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.config import STDOUT, port_clashes
from dnsproxy.daemon import build, last_rules, restart
from dnsproxy.daemon.listening import awaited_addresses
from dnsproxy.errors import DocumentError
from dnsproxy.linux.systemd import has_passed_sockets
from dnsproxy.sources import units
from dnsproxy.sources.files import load_documents
from dnsproxy.util import files

if TYPE_CHECKING:
    import socket
    from collections.abc import Sequence
    from contextlib import AsyncExitStack
    from pathlib import Path

    from dnsproxy.config import Config, SocketAddress
    from dnsproxy.daemon.handover import Handover
    from dnsproxy.namemanager.writer import Sets
    from dnsproxy.sources.files import Loaded
    from dnsproxy.state.store import Store


class WayToRun(Enum):
    """Whose process the daemon runs in."""

    STANDALONE = auto()  # `dnsproxy run`: the process, its signals and its service manager are the daemon's.
    EMBEDDED = auto()  # The Python API: standard output and systemd's sockets belong to the calling program.
    FROM_SOURCES = auto()  # `app.running`: inside another program, and without any file of policies.

    @classmethod
    def of(cls, settings_file: Path | None, *, embedded: bool) -> WayToRun:
        """Return the way that the arguments of `Proxy` stand for."""
        if embedded:
            return cls.EMBEDDED
        return cls.FROM_SOURCES if settings_file is None else cls.STANDALONE


class BoundListeners(NamedTuple):
    """The sockets on which queries will arrive."""

    sockets: list[socket.socket]
    awaited: list[SocketAddress]  # These addresses of `listen` have no socket, because the host lacks them.
    has_socket_unit: bool


async def read_documents(
    config: Config, way: WayToRun, given: Loaded | None, *, take_over: bool
) -> tuple[Loaded, DocumentError | None]:
    """Return the documents to start with. If some are stored ones, also return the reason for that."""
    error_in_files = None
    if way is WayToRun.STANDALONE and not take_over:
        # A typo must not leave the machine without DNS. A take-over may fail: the former daemon then goes on.
        loaded, error_in_files = await asyncio.to_thread(last_rules.load_at_start, config)
    elif way is WayToRun.STANDALONE:
        loaded = await asyncio.to_thread(last_rules.load_files, config)
        if loaded.not_applied:
            raise DocumentError(list(loaded.not_applied))
    else:
        loaded = given or await asyncio.to_thread(load_documents, config)
    if problems := units.unusable(config, loaded.endpoints, os.geteuid()):
        raise DocumentError(problems)
    return loaded, error_in_files


def check_query_log(config: Config, way: WayToRun, *, take_over: bool) -> None:
    """Raise DocumentError for a query log that cannot be written, unless that would leave us without DNS."""
    may_fail = take_over or way is not WayToRun.STANDALONE
    if may_fail and config.events.file not in (None, STDOUT):
        files.check_writable(config.events.file)


async def open_state(
    config: Config, way: WayToRun, stack: AsyncExitStack, *, take_over: bool
) -> tuple[Store | None, Handover | None]:
    """Return the state on disk, and the connection to the former daemon if that still has the state."""
    # A worn disk must not leave the machine without DNS. After a failed take-over, the former daemon goes on.
    must_start = way is WayToRun.STANDALONE and not take_over
    store, former = await build.open_store(config, stack, take_over=take_over, accepts_read_only=must_start)
    if store is not None and way is not WayToRun.STANDALONE:
        stack.callback(store.close)  # The process outlives a failed start, and its program may try again.
    return store, former


async def inherit_sockets(config: Config, way: WayToRun, former: Handover | None) -> list[socket.socket]:
    """Return the sockets of a former daemon that still runs, or those that systemd has kept since its end."""
    if former is not None:
        return await asyncio.to_thread(former.prepare)
    if way is WayToRun.STANDALONE:
        return await asyncio.to_thread(restart.take_sockets, config)
    return []


def bind_listeners(
    config: Config, way: WayToRun, inherited: Sequence[socket.socket], stack: AsyncExitStack
) -> BoundListeners:
    """Take the sockets of a socket unit, or bind those addresses that have no inherited socket."""
    from_systemd = way is not WayToRun.EMBEDDED
    # These two read systemd's variables, which `open_listeners` removes from the environment.
    has_socket_unit = has_passed_sockets()
    awaited = awaited_addresses(config, from_systemd=from_systemd)
    sockets = build.open_listeners(config, inherited, stack, awaited, from_systemd=from_systemd)
    over_tcp = build.addresses_of(sock for sock in sockets if sock.type == SOCK_STREAM)
    if clashes := port_clashes(config, over_tcp):
        raise DocumentError(clashes)
    return BoundListeners(sockets, awaited, has_socket_unit)


async def find_upstreams(
    config: Config, way: WayToRun, local: frozenset[bytes], stack: AsyncExitStack, *, is_successor: bool
) -> tuple[build.UpstreamSource, files.Signature]:
    """Return the upstream servers, and the signature that their files had before they were read."""
    waits_for_server = way is WayToRun.STANDALONE
    # A successor must have a server at its start, or it would replace a daemon that can still resolve names.
    upstream = build.UpstreamSource(local, waits=waits_for_server and not is_successor)
    await upstream.start(config, stack)
    signature = files.signature(upstream.watched(config))
    upstream.current = upstream.routes(config)
    if is_successor:
        upstream.require_server(config)
    upstream.waits = waits_for_server  # If a successor loses its servers later, it waits too.
    return upstream, signature


async def lock_and_open_sets(
    config: Config, way: WayToRun, inherited: Sequence[socket.socket], stack: AsyncExitStack
) -> tuple[Sets, socket.socket | None]:
    """Return the backend for the sets, and the lock on their table. Printed sets need no lock."""
    lock = None
    if config.sets.backend != "show":
        lock = build.lock_table(config, inherited)
        stack.callback(lock.close)
    sets = await build.open_sets(config, inherited, to_log=way is WayToRun.EMBEDDED)
    stack.push_async_callback(sets.close)
    return sets, lock
