"""The work of the replica that leads: objects go into a `Sync`, and its results go back to the objects.

    objects.py     checks each object, and picks one for each host
    notes.py       stores the state of a record on its object, before each request
    secrets.py     reads passwords
    detection.py   shares one search among all records
    reports.py     makes the status

Only a changed spec wakes a record, so our own writes start no pass. Each term starts from the objects alone.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import structlog

from dnsproxy.dyndns import plan
from dnsproxy.dyndns.detect import Detector
from dnsproxy.dyndns.domain import Documents, Domain, Missing, PasswordPlace
from dnsproxy.dyndns.models import ascii_name
from dnsproxy.dyndns.plan import Phase, RecordState
from dnsproxy.dyndns.service import make_provider, make_sync
from dnsproxy.dyndns.states import Clocks
from dnsproxy.kubernetes.api.client import ApiError, Client
from dnsproxy.kubernetes.api.watch import Watch
from dnsproxy.kubernetes.dyndns import objects, reports
from dnsproxy.kubernetes.dyndns.detection import SharedDetector
from dnsproxy.kubernetes.dyndns.notes import Notes, state_in, state_of_original
from dnsproxy.kubernetes.dyndns.secrets import Secrets

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.config import Config
    from dnsproxy.dyndns.outcomes import Password
    from dnsproxy.dyndns.status import Event, RecordView
    from dnsproxy.kubernetes.api.events import Recorder, Reference
    from dnsproxy.kubernetes.api.lease import Lease
    from dnsproxy.kubernetes.dyndns.objects import Allowed, DomainObject

BATCH: Final = 0.2  # seconds in which changes are collected
RETRY: Final = 5.0  # seconds after a status could not be written
SECRET_POLL: Final = 15.0  # seconds, while a record waits for a Secret or for a new password
ORIGINAL_REASONS: Final = dict.fromkeys(("DynDnsUpdateHalted", "DynDnsUpdateBlocked"), "DynDnsUpdateFailed")

log = structlog.get_logger("dnsproxy")


class Controller:
    """One term as leader, for the Domains of `namespace`, or of all if that is empty."""

    def __init__(
        self,
        config: Config,
        client: Client,
        lease: Lease,
        recorder: Recorder,
        *,
        allowed: Allowed,
        namespace: str,
    ) -> None:
        self._client, self._lease, self._recorder = client, lease, recorder
        self._clocks = Clocks()
        self._started = self._clocks.now()
        self._objects_changed, self._reports_due = asyncio.Event(), asyncio.Event()
        self._watch: Watch[DomainObject] = Watch(
            objects.DOMAINS,
            partial(objects.read, allowed=allowed),
            lambda *_: self._objects_changed.set(),
            namespace,
            page=100,
        )
        self._objects: dict[Reference, DomainObject] = {}
        self._passes: dict[str, tuple[RecordView, reports.Report]] = {}  # the last one of each host
        self._written: dict[Reference, reports.Report] = {}
        self._notes, self._secrets = Notes(client, lease.is_held), Secrets(client)
        self._hashing = asyncio.Lock()
        self.sync = make_sync(
            config,
            self._notes,
            make_provider(may_send=lease.is_held),
            detector=SharedDetector(Detector(), self._on_new_address),
            read_password=self._secrets.read,
            clocks=self._clocks,
            in_thread=self._in_thread,
            on_event=self._on_event,
            on_pass=self._on_pass,
            polls=False,  # Each pass reads a Secret and writes a status.
        )

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.sync.run())
            tasks.create_task(self._watch.run(self._client))
            tasks.create_task(self._write_reports())
            tasks.create_task(self._poll_secrets())
            while True:
                await self._objects_changed.wait()
                self._objects_changed.clear()
                self._reconcile()
                await asyncio.sleep(BATCH)

    # --- from the objects to the records

    def _reconcile(self) -> None:
        self._objects = {item.reference: item for item in self._watch.objects.values()}
        self._notes.owners = owners = objects.owners(self._objects.values(), self._notes.owners)
        for host, item in owners.items():
            if item.domain and self._notes.is_news(host, item.note):
                state = self._inherited_state(item, item.domain)
                self._notes.adopt(host, item.note, plan.to_row(state, self._clocks.read()))
                self.sync.restore(host, state)
        self.sync.update(Documents(tuple(item.domain for item in owners.values() if item.domain)))
        self._passes = {host: last for host, last in self._passes.items() if host in owners}
        self._written = {key: report for key, report in self._written.items() if key in self._objects}
        self._reports_due.set()

    def _inherited_state(self, item: DomainObject, domain: Domain) -> RecordState:
        """Return the state that others have left. It never shortens the wait after a request of ours."""
        clock = self._clocks.read()
        attempts = [self.sync.states.get(domain.hostname).attempt_at]
        if item.noted_host != domain.hostname:
            # With a note about another host, the status is about that one, too.
            state = RecordState() if item.note else state_of_original(item, domain, clock)
            if not self._lease.first:  # the last leader's note may have gone with a deleted object
                attempts.append(self._started)
        elif noted := state_in(item.note, clock):
            state = noted
        else:
            state = RecordState(attempt_at=clock.now)
            message = (
                f"the annotation {objects.ANNOTATION} is invalid, so the next update is delayed by five "
                "minutes"
            )
            self._warn(item, "DynDnsStateLost", message)
        known = [at for at in (*attempts, state.attempt_at) if at is not None]
        return replace(state, attempt_at=max(known, default=None))

    async def _poll_secrets(self) -> None:
        """Wake the records that wait for a Secret when it has changed."""
        before: dict[PasswordPlace, Password | Missing] = {}
        while True:
            await asyncio.sleep(SECRET_POLL)
            waiting = defaultdict(list)
            for host, (view, _) in self._passes.items():
                place = view.domain.password
                if view.phase in (Phase.HALTED, Phase.NO_SECRET) and isinstance(place, PasswordPlace):
                    waiting[place].append(host)
            current = {place: await self._secrets.read(place) for place in waiting}
            for place, hosts in waiting.items():
                if current[place] != before.get(place):
                    for host in hosts:
                        self.sync.wake(host)
            before = current

    def _on_new_address(self) -> None:
        self.sync.wake_all()

    async def _in_thread(self, call: Callable[..., Any], *arguments: object) -> object:
        async with self._hashing:  # each hash of a password takes 16 MB
            return await asyncio.to_thread(call, *arguments)

    # --- from the records to the objects

    def _on_event(self, event: Event) -> None:
        if (item := self._notes.owners.get(ascii_name(event.fqdn))) and self._lease.is_held():
            reason = ORIGINAL_REASONS.get(event.reason, event.reason)
            self._recorder.record(item.reference, reason, event.message, warning=event.type == "Warning")

    def _on_pass(self, view: RecordView) -> None:
        self._passes[view.domain.hostname] = view, reports.of_record(view, self._clocks.read())
        self._reports_due.set()

    def _warn(self, item: DomainObject, reason: str, message: str) -> None:
        about = item.reference
        log.warning("dyndns", reason=reason, object=f"Domain {about.namespace}/{about.name}", message=message)
        self._recorder.record(about, reason, message)

    async def _write_reports(self) -> None:
        failed_before = False
        while True:
            await self._reports_due.wait()
            self._reports_due.clear()
            failure = ""
            for reference in list(self._objects):
                try:
                    await self._write_report(reference)
                except ApiError as error:
                    if error.status != HTTPStatus.NOT_FOUND:
                        failure = str(error)
                        self._reports_due.set()
            if failure and not failed_before:
                log.warning("cannot update a Domain; retrying", error=failure)
            failed_before = bool(failure)
            await asyncio.sleep(RETRY if failure else BATCH)

    async def _write_report(self, reference: Reference) -> None:
        item = self._objects.get(reference)
        if item is None or not self._lease.is_held():
            return
        host = item.domain.hostname if item.domain else ""
        rejected = self._notes.owners.get(host) is not item
        if rejected:
            report = reports.of_rejected(item)
        elif host in self._passes and self._passes[host][0].domain == item.domain:
            report = self._passes[host][1]
        else:
            return  # this spec has had no pass yet
        await self._notes.repair(item)
        # Not compared with the object's own status, which may lack fields that its CRD does not know.
        if report != self._written.get(reference):
            await self._client.request("PATCH", f"{item.path}/status", report.patch(item))
            self._written[reference] = report
            if rejected:
                self._warn(item, report.reason, report.message)
