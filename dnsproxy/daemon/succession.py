"""Two instances change places: this one after the former, and later a newer one after this one.

handover.py has the steps and their reasons; this file does them with the parts of the proxy. While two
instances serve, neither removes an element from a set: the other one may have just told a client of it.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import structlog

from dnsproxy.daemon import handover
from dnsproxy.daemon.handover import acquired
from dnsproxy.errors import DnsproxyError, NetworkError

if TYPE_CHECKING:
    import socket
    from collections.abc import Awaitable, Callable, Sequence

    from dnsproxy.daemon.handover import Handover
    from dnsproxy.dyndns.service import Domains
    from dnsproxy.namemanager.manager import NameManager
    from dnsproxy.namemanager.writer import Sets
    from dnsproxy.state.keeper import Keeper
    from dnsproxy.state.store import Store
    from dnsproxy.transport.listeners import Listeners

log = structlog.get_logger("dnsproxy")


class Succession:
    """The place of this instance between a former one and a newer one.

    `let_go` closes everything else that only one instance can have open, such as the admin API. `take_back`
    opens it again.
    """

    def __init__(
        self,
        store: Store,
        keeper: Keeper,
        manager: NameManager,
        sets: Sets,
        lock: socket.socket | None,
        listeners: Listeners,
        domains: Domains,
        let_go: Callable[[], Awaitable[None]],
        take_back: Callable[[], None],
    ) -> None:
        self._store = store
        self._keeper = keeper
        self._manager = manager
        self._sets = sets
        self._lock = lock
        self._listeners = listeners
        self._domains = domains
        self._let_go = let_go
        self._take_back = take_back
        self._alone = True  # no former instance may still add to the sets
        self._paused = False  # a newer instance reads the sockets

    async def take(self, former: Handover) -> None:
        """Have the former instance stop reading the sockets, and take the state on disk over from it."""
        self._alone = False
        await asyncio.to_thread(former.take)
        if not await asyncio.to_thread(acquired, self._store):
            raise NetworkError("the former instance did not wait for this one any longer; it goes on")

    async def outlive(self, former: Handover) -> None:
        """Wait until the former instance has ended; from then on, elements may leave the sets."""
        await asyncio.to_thread(former.wait)
        await self._sets.share(None)
        try:
            await self._manager.resync()
        except (DnsproxyError, OSError) as error:  # the writer repairs it, and says so
            log.info("the sets could not be read back at once", error=str(error))
        self._alone = True
        self._manager.resume_deletions()
        log.info("took over from the former instance")

    async def offer(self, sockets: Sequence[socket.socket], end: Callable[[], None]) -> None:
        """Hand the listening `sockets` over to a newer instance that asks for them; `end` ends this one."""
        folder = self._store.path.parent

        async def prepare() -> Sequence[socket.socket]:
            self._manager.pause_deletions()
            self._manager.governor.paused = True
            await self._keeper.flush()
            more = (self._lock, await self._sets.share(folder))
            return [*sockets, *(each for each in more if each is not None)]

        async def resume() -> None:
            await self._sets.share(None)
            self._manager.governor.paused = False
            if self._alone:
                self._manager.resume_deletions()
            await self._keeper.resume()
            if self._paused:
                self._paused = False
                log.warning("the other instance did not take over; serving again")
                await self._listeners.serve([sock.dup() for sock in sockets])
                self._domains.resume()
                self._take_back()

        try:
            await handover.offer(folder, prepare, self._pause, resume, end)
        except OSError as error:
            reason = error.strerror or str(error)
            log.warning("no other instance can take over from this one", folder=str(folder), error=reason)

    async def _pause(self) -> None:
        log.info("another instance takes over")
        await self._let_go()
        self._paused = True
        self._listeners.pause()
        await self._domains.pause()
        await self._keeper.release()
