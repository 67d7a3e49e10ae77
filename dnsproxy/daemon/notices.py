"""Tells the operator of refusals that are new: in the log, and through a hook."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.why.notices import Notice, next_notice
from dnsproxy.observe.news import BURST, WAITING, News
from dnsproxy.util.beat import beat

if TYPE_CHECKING:
    from dnsproxy.admin.state import State
    from dnsproxy.config import NoticesSection
    from dnsproxy.util.hook import Hook

PAUSE: Final = 0.2  # seconds between two turns, so that all endpoints together take little time from DNS
UNSENT_ENDPOINTS: Final = 1_000  # whose notices can wait for a slow hook

log = structlog.get_logger("dnsproxy")


class Notices:
    """Hears of new refusals from the moment when it is made. `run` tells of them."""

    def __init__(self, section: NoticesSection, state: State) -> None:
        self._state = state
        self._logs = section.log
        self._hook: Hook | None = None
        if section.hook_command or section.hook_url:
            from dnsproxy.util import hook  # noqa: PLC0415 - it loads aiohttp

            self._hook = hook.Hook(
                section.hook_command,
                section.hook_url,
                section="notices",
                folder=state.settings.folder,
                failures=state.failed_hooks,
            )
        # A line in the log disturbs nobody, and the start of an editor alone can bring dozens of refusals.
        self._news = News(state.exchange.seen.key_of, burst=BURST if self._hook else WAITING)
        state.exchange.seen.on_new = self._news.add
        self._unsent: dict[str, deque[Notice]] = {}  # by the key of a record, in the order of their turns
        self._has_unsent = asyncio.Event()

    async def run(self) -> None:
        """Make notices until cancelled. The log does not wait for the hook."""
        async with asyncio.TaskGroup() as tasks:
            if self._hook is not None:
                tasks.create_task(self._send(self._hook))
            while True:
                await beat(1.0)
                while turn := self._news.next_turn(self._state.clock()):
                    key, queue = turn
                    if notice := await next_notice(self._state, key, queue, self._state.ahead()):
                        self._tell(key, notice)
                    await asyncio.sleep(PAUSE)

    def _tell(self, key: str, notice: Notice) -> None:
        if self._logs:
            skipped = {"skipped": notice.skipped} if notice.skipped else {}
            log.warning(
                "refused for the first time",
                endpoint=notice.endpoint,
                target=notice.target,
                advice=notice.advice,
                **skipped,
            )
        if self._hook is None or (key not in self._unsent and len(self._unsent) >= UNSENT_ENDPOINTS):
            return
        waiting = self._unsent.setdefault(key, deque())
        if len(waiting) >= BURST:  # The hook is slower than the endpoint's rate.
            notice = notice._replace(skipped=notice.skipped + waiting.pop().skipped + 1)
        waiting.append(notice)
        self._has_unsent.set()

    async def _send(self, hook: Hook) -> None:
        """Call the hook for one notice after another. The endpoints take turns here too."""
        while True:
            await self._has_unsent.wait()
            self._has_unsent.clear()
            while self._unsent:
                key = next(iter(self._unsent))
                waiting = self._unsent.pop(key)
                notice = waiting.popleft()
                if waiting:
                    self._unsent[key] = waiting
                try:
                    await hook(notice)
                except (DnsproxyError, OSError) as error:
                    log.warning("a hook failed", reason="Refused", endpoint=notice.endpoint, error=str(error))
