"""All records of DynDNS: one task for each, and the requests that people make.

Each record has a task of its own (`record.py`), so a record that hangs, is halted or breaks delays no other.
"""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any, Final, Protocol

import structlog

from dnsproxy.dyndns.announcer import Announcer
from dnsproxy.dyndns.calls import Calls
from dnsproxy.dyndns.plan import Phase, RecordState
from dnsproxy.dyndns.record import TURN, Record, Shared, Turns
from dnsproxy.dyndns.states import Clocks, States
from dnsproxy.dyndns.status import DomainStatus, Event, RecordView, status
from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from dnsproxy.dyndns.announcer import Hook
    from dnsproxy.dyndns.calls import Detector, ExplainDenial, Publisher, ReadPassword
    from dnsproxy.dyndns.documents import Documents, Domain
    from dnsproxy.dyndns.states import Storage
    from dnsproxy.errors import Problem

BEAT: Final = 60.0  # seconds between two signs of life, at least

log = structlog.get_logger("dnsproxy")


class Heartbeat(Protocol):
    """Tells a service that the records are watched (util/hook.py)."""

    async def __call__(self, *, well: bool) -> None:
        """Send one sign of life."""


class UnknownDomainError(DnsproxyError):
    """There is no record of this name."""


class Sync:
    """All records. `run` updates them until cancelled; `update` gives the list of them.

    Without a `storage` each start waits for as long as two requests have to be apart. `events` has the last
    events; `updates`, `checks` and `seconds` are the numbers of `Calls`. `on_event` gets each event, and
    `on_pass` the view of a record after each of its passes. With `polls`, a new record tries again quickly
    for a while (pacing.py).
    """

    def __init__(
        self,
        detector: Detector,
        publisher: Publisher,
        read_password: ReadPassword,
        storage: Storage | None,
        *,
        hook: Hook | None = None,
        heartbeat: Heartbeat | None = None,
        clocks: Clocks = Clocks(),  # noqa: B008 - immutable
        chance: Callable[[], float] = random.random,
        in_thread: Callable[..., Awaitable[Any]] = asyncio.to_thread,
        on_event: Callable[[Event], None] | None = None,
        on_pass: Callable[[RecordView], None] | None = None,
        explain_denial: ExplainDenial | None = None,
        polls: bool = True,
    ) -> None:
        self._detector = detector
        self._polls = polls
        calls, announcer = Calls(detector, publisher, read_password, clocks.now), Announcer(hook, on_event)
        self.states = States(storage, clocks)
        self.events = announcer.events
        self.updates, self.checks, self.seconds = calls.updates, calls.checks, calls.seconds
        self._shared = Shared(
            calls,
            self.states,
            announcer,
            clocks,
            Turns(),
            chance,
            in_thread,
            asyncio.Event(),
            on_pass,
            explain_denial,
        )
        self._heartbeat = heartbeat
        self._changed = asyncio.Event()
        self._wanted: dict[str, Domain] = {}
        self._records: dict[str, Record] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._faults: tuple[Problem, ...] = ()

    def update(self, found: Documents) -> None:
        """Replace the list of records, and announce each new fault in the documents."""
        for fault in found.faults:
            if fault not in self._faults:
                now = self._shared.clocks.wall()
                message = (
                    f"{fault}; this document is ignored, and its last valid version, if any, stays in effect"
                )
                self._shared.announcer.announce(Event(now, "Warning", "ConfigInvalid", "", "", message))
        self._faults = found.faults
        self._wanted = {domain.hostname: domain for domain in found.domains}
        self._changed.set()
        if self._shared.explain_denial is not None:  # The same reload may have allowed a missing name.
            for record in self._records.values():
                if record.view.phase in (Phase.RETRYING, Phase.NO_ADDRESS):
                    record.wake()

    def look_again(self) -> None:
        """Search for our addresses now, because this host's own have changed."""
        # The released protocol of a detector has only `find`.
        if forget_answers := getattr(self._detector, "network_changed", None):
            forget_answers()
        for record in self._records.values():
            record.network_changed()

    def wake_all(self) -> None:
        """Start the next pass of each record now."""
        for record in self._records.values():
            record.wake()

    def wake(self, hostname: str) -> None:
        """Start the next pass of one record now."""
        if hostname in self._records:
            self._records[hostname].wake()

    def restore(self, hostname: str, state: RecordState) -> None:
        """Start a record again, from a state that another process has stored."""
        self.states.put(hostname, state)
        if hostname in self._tasks:
            self._tasks[hostname].cancel()
            self._changed.set()

    def force(self, name: str) -> str | None:
        """Publish a record even if nothing has changed; return the reason if that is not possible."""
        return self._record(name).force()

    def resume(self, name: str) -> str | None:
        """End the hold of a record; return the reason if there is none."""
        return self._record(name).resume()

    def views(self) -> list[tuple[RecordView, DomainStatus]]:
        """Return the view and the status of each record, sorted by host name."""
        clock = self._shared.clocks.read()
        return [(each.view, status(each.view, clock)) for _, each in sorted(self._records.items())]

    def problems(self) -> list[str]:
        """Return a sentence for each fault in a document, and for each record that is not up to date."""
        return [*map(str, self._faults)] + [
            f"{view.domain.title}: {view.phase.value}: {shown.message or 'see its events'}"
            for view, shown in self.views()
            if shown.last_result is False and view.phase is not Phase.SPACED
        ]

    async def run(self) -> None:
        """Keep the records up to date until cancelled."""
        await self.states.load(self._wanted)
        if self.states.problem:
            now, message = self._shared.clocks.wall(), self.states.problem
            self._shared.announcer.announce(Event(now, "Warning", "DynDnsStateLost", "", "", message))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._shared.announcer.run(), name="dyndns hook")
            tasks.create_task(self._run_heartbeat(), name="dyndns heartbeat")
            while True:
                self._changed.clear()
                await self._stop_unwanted()
                self._start_wanted(tasks)
                await self._changed.wait()

    async def once(self) -> None:
        """Look at each record once, and update it if needed."""
        await self.states.load(self._wanted)
        for hostname, domain in self._wanted.items():
            if self._records:
                await asyncio.sleep(TURN)
            self._records[hostname] = Record(self._shared, RecordView(domain, self.states.get(hostname)))
            await self._records[hostname].once()

    async def _run_heartbeat(self) -> None:
        """Give a sign of life after records were looked at. If they hang, there is none."""
        while self._heartbeat is not None:
            await self._shared.looked.wait()
            self._shared.looked.clear()
            try:
                async with asyncio.timeout(BEAT):
                    await self._heartbeat(well=not self.problems())
            except Exception as error:  # the service is foreign; records go on
                log.warning("the heartbeat failed", error=f"{type(error).__name__}: {error}")
            await asyncio.sleep(BEAT)

    def _record(self, name: str) -> Record:
        for record in self._records.values():
            if record.view.domain.is_called(name):
                return record
        known = ", ".join(sorted(self._records)) or "none"
        raise UnknownDomainError(f"unknown domain {name!r}; configured domains: {known}")

    async def _stop_unwanted(self) -> None:
        gone = [self._tasks.pop(name) for name in list(self._tasks) if name not in self._wanted]
        for task in gone:
            task.cancel()
            log.info("stopped updating a record; the provider keeps its last address", task=task.get_name())
        gone += [self._tasks.pop(name) for name, task in list(self._tasks.items()) if task.cancelling()]
        if gone:
            await asyncio.wait(gone)
        self._records = {name: self._records[name] for name in self._tasks}

    def _start_wanted(self, tasks: asyncio.TaskGroup) -> None:
        for hostname, domain in self._wanted.items():
            if hostname in self._records:
                self._records[hostname].change(domain)
                continue
            record = Record(self._shared, RecordView(domain, self.states.get(hostname)))
            if self._polls:
                record.expect_network()
            self._records[hostname] = record
            task = tasks.create_task(record.run(), name=f"dyndns {hostname}")
            self._tasks[hostname] = task
