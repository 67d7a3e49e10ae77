"""Events are kept for the admin API, written to the log, and the important ones given to the hook."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final, TypeAlias

import structlog

from dnsproxy.dyndns.notices import HOOKED

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from dnsproxy.dyndns.status import Event

EVENTS_KEPT: Final = 1000
HOOK_TIMEOUT: Final = 120.0  # seconds; the hook has a shorter one of its own

log = structlog.get_logger("dnsproxy")

Hook: TypeAlias = "Callable[[Event], Awaitable[None]]"


class Announcer:
    """Announces events. `run` calls the hook, one event after the other, so that no record waits for it."""

    def __init__(self, hook: Hook | None, on_event: Callable[[Event], None] | None = None) -> None:
        self.events: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._hook = hook
        self._on_event = on_event
        self._queue: asyncio.Queue[Event] = asyncio.Queue(EVENTS_KEPT)

    def announce(self, event: Event, *, hooked: bool = False) -> None:
        """Keep and log an event, and queue it for the hook if it is `hooked` or its reason always is."""
        self.events.append(event)
        level = log.warning if event.type == "Warning" else log.info
        level("dyndns", reason=event.reason, object=event.object, fqdn=event.fqdn, message=event.message)
        if self._on_event is not None:
            self._on_event(event)
        if (hooked or event.reason in HOOKED) and not self._queue.full():
            self._queue.put_nowait(event)

    async def run(self) -> None:
        """Call the hook for each queued event until cancelled."""
        while True:
            event = await self._queue.get()
            if self._hook is None:
                continue
            try:
                async with asyncio.timeout(HOOK_TIMEOUT):
                    await self._hook(event)
            except Exception as error:  # the hook is foreign code; records go on
                log.warning("a hook failed", reason=event.reason, error=f"{type(error).__name__}: {error}")
