"""The single writer: one task makes all changes to the sets, and no answer leaves before its elements count.

*Acknowledged elements.* An answer may rely on an element only after the kernel has acknowledged it, and only
until just before its deletion is requested. A cached address does not count while its write is on its way.
applied.py keeps this record. This file decides in which order things happen: courier.py writes for the
answers that wait, and reconciler.py follows new rules and repairs.

*Collection.* Leases end, and only the elements of names that have left the caches are looked at.

*Firewall.* If the daemon keeps the chains as well (governor.py), a repair begins with them, so that a new
endpoint is governed from its first packet on. The state is "enforcing" only if all chains were read back.

*Doubt.* After a change by another program, no element counts until it was written again or read back. An
answer of the kernel to an earlier question counts for nothing either. Doubt delays no deletion. If it lasts
longer than LONG_DOUBT seconds, the state and the log say so.

*Failure.* A set that is at fault fails alone (writer.py), and so does an endpoint whose rules cannot be
loaded (governor.py). Any other error, such as missing rights or no answer from the kernel, makes the state
"not enforcing" until a repair succeeds. Answers are written all the same meanwhile, as far as that works.

*Deadlines* depend on none of this. A timer of the event loop ends the answers that have waited too long, also
while a transaction hangs.
"""

from __future__ import annotations

import asyncio
import time
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeVar

import structlog

from dnsproxy.errors import DnsproxyError, SetError
from dnsproxy.namemanager import room
from dnsproxy.namemanager.agenda import LONGEST_PAUSE, PAUSE, Agenda
from dnsproxy.namemanager.courier import HOLDS, Courier, OutdatedError
from dnsproxy.namemanager.courier import TRANSACTION as TRANSACTION  # noqa: PLC0414 - a released name
from dnsproxy.namemanager.governor import Governor
from dnsproxy.namemanager.reconciler import READS as READS  # noqa: PLC0414 - a released name
from dnsproxy.namemanager.reconciler import Reconciler
from dnsproxy.namemanager.requests import Requests
from dnsproxy.namemanager.waiting import STOPPED, Waiting
from dnsproxy.namemanager.writer import CALL_TIMEOUT, MISSING, SetWriter
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import (
        Callable,
        Iterator,
        Mapping,
        Sequence,
    )

    from dnsproxy.cache.gc import Collector
    from dnsproxy.cache.zombies import Gone
    from dnsproxy.namemanager.governor import FirewallBackend
    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.namemanager.waiting import Hold
    from dnsproxy.namemanager.writer import Sets
    from dnsproxy.rules.snapshot import InForce

    K = TypeVar("K")


FULL: Final = 10.0  # seconds between two collections because a set is full
SILENCE: Final = 60.0  # seconds until the log names the same endpoint again
LONG_DOUBT: Final = 30.0  # seconds of doubt after which it is a problem
LONG_COLLECTION: Final = 60.0  # seconds of one collection after which it is a problem

log = structlog.get_logger()


class NameManager:
    """The task that writes, and the answers that wait for it.

    `waiting` has the answers, `agenda` the times of the slow jobs, `governor` the firewall. `clock` is the
    clock of the answers and of the agenda.

    `ready` is set when the first repair is done. `problem` says why nothing is enforced. `repairs` counts
    repairs.
    """

    def __init__(
        self,
        plan: Plan,
        sets: Sets,
        collector: Collector,
        *,
        firewall: FirewallBackend | None = None,
        waiting: Waiting | None = None,
        agenda: Agenda | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.problem: str | None = None
        self.repairs = 0
        self.waiting = Waiting(plan) if waiting is None else waiting
        self.writer = SetWriter(sets, plan.kernel)
        self.governor = Governor(firewall)
        self._plan = plan
        self._collector = collector
        self._clock = clock
        self._agenda = Agenda(clock()) if agenda is None else agenda
        self._courier = Courier(self.waiting, self.writer, self.governor, plan.kernel, clock)
        self._reconciler = Reconciler(plan, self._courier, self._agenda, clock)
        self.ready = self._reconciler.ready
        self.rejudge = self._reconciler.rejudge  # set when a live connection may have lost its permission
        self._wake = self._courier.wake
        self._timer: asyncio.TimerHandle | None = None
        self._asked = {"follow": self._reconciler.requests, "repair": Requests(), "collect": Requests()}
        self._doubted_since: float | None = None
        self._collecting_since: float | None = None  # the beginning of the running collection
        self._short_since: int | None = None  # the last pass before a collection that had to make room
        self._told: dict[str, float] = {}  # when the log has named a trouble

    @property
    def drift(self) -> int:
        """The number of elements that other programs had taken out or put in."""
        return self._reconciler.drift

    @drift.setter
    def drift(self, count: int) -> None:
        self._reconciler.drift = count

    # -- what others tell -------------------------------------------------------------------------------

    def keep(self, wire: bytes, hold: Hold) -> None:
        """Keep an answer until its elements count, or until its deadline."""
        if not self.waiting.keep(wire, hold, self._clock()):
            self._agenda.repair_soon()  # it writes the elements of the answers that had to go
        self._wake.set()
        if self._timer is None:
            self._expire()

    def enforce(self, force: InForce) -> None:
        """Follow new rules at once: firewall, sets, cached names, and answers that wait."""
        self._agenda.follow_now()
        self._plan.enforce(force)
        self._reconciler.hold_unready_sets()
        self._wake.set()

    def foreign_change(self, *, firewall: bool = False) -> None:
        """Rely on no element until it was written again or read back: another program has changed a table.

        If it was the `firewall`, everything may be open, and the repair does not wait.
        """
        if self._doubted_since is None:
            self._doubted_since = self._clock()
        self._plan.kernel.doubt()
        if firewall:
            self._agenda.repair_now()
        else:
            self._agenda.repair_soon()
        self._wake.set()

    def pause_deletions(self, *, revoke: bool = False) -> None:
        """Let no lease end and no element leave: another instance serves from the same sets.

        With `revoke`, an element still leaves if new rules do not open it.
        """
        self._agenda.collecting, self._agenda.revoking = False, revoke
        self._reconciler.adopting = True

    def resume_deletions(self) -> None:
        """Repair and collect at once, and delete again from now on."""
        self._agenda.collecting = True
        self._agenda.repair_now()
        self._agenda.collect_now()
        self._wake.set()

    async def resync(self) -> None:
        """Repair everything from now on; raise the error that prevents it."""
        self._agenda.repair_now()
        self._wake.set()
        await self._asked["repair"].ask()

    async def in_force(self) -> None:
        """Return when the kernel has the chains and elements of the present rules; raise the error if not."""
        self._agenda.follow_now()
        self._wake.set()
        await self._asked["follow"].ask()

    async def collect(self) -> None:
        """Collect at once; return when the elements that no name needs any more have left the sets."""
        self._agenda.collect_now()
        self._wake.set()
        if self._agenda.collecting:
            await self._asked["collect"].ask()

    def status(self) -> dict[str, Any]:
        """Return the state and the numbers, for people and for monitoring."""
        waiting, writer, kernel = self.waiting, self.writer, self._plan.kernel
        sound = "sets only" if self.governor.firewall is None else "enforcing"
        return {
            "state": "not enforcing" if self.problem else sound if self.ready.is_set() else "starting",
            "problem": self.problem
            or _long_doubt(self._doubted_since, self._clock())
            or _long_collection(self._collecting_since, self._clock()),
            "failing": {str(spec): message for spec, message in writer.failing.items()},
            "closed": dict(self.governor.closed),
            "waiting": len(waiting),
            "queued": waiting.queued,
            "applied": sum(map(len, kernel.applied.values())),
            "doubted": kernel.in_doubt(),
            "cut": self._plan.cut,
            "collecting": self._agenda.collecting,
            "batches": writer.batches,
            "elements": writer.elements,
            "repairs": self.repairs,
            "drift": self.drift,
            "holds": waiting.kept,
            "released": waiting.released,
            "timeouts": waiting.timeouts,
            "refused": waiting.refused,
            "failures": writer.failures,
        }

    # -- the task ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Write until cancelled; then refuse the answers that still wait. The sets stay as they are."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._watch(), name="foreign changes")
                while True:
                    await self._until_due()
                    try:
                        await self._turn()
                    except OutdatedError:
                        self._agenda.repair_now()  # if this instance has to go on after all
                        if self._asked["collect"]:
                            self._agenda.collect_now()
                    except (DnsproxyError, OSError) as error:  # TimeoutError is an OSError
                        await asyncio.sleep(self._failed(error))
                    except Exception as error:  # a bug must not end DNS; answers still wait for the kernel
                        if str(error) != self.problem:
                            log.exception("unexpected error while writing to the kernel")
                        self._plan.kernel.doubt()
                        for asked in self._asked.values():
                            asked.fail(DnsproxyError(f"unexpected error: {error}; see the daemon's log"))
                        await asyncio.sleep(self._failed(error))
        finally:
            self.waiting.refuse(self.waiting, STOPPED, self._clock())
            if self._timer is not None:
                self._timer.cancel()
            for asked in self._asked.values():
                asked.cancel()

    async def _watch(self) -> None:
        while True:
            try:
                firewall = await self.writer.sets.foreign_change()
            except (DnsproxyError, OSError) as error:
                log.warning("cannot watch the sets for changes by other programs", error=str(error))
                await asyncio.sleep(LONGEST_PAUSE)
            else:
                self.foreign_change(firewall=firewall)

    async def _until_due(self) -> None:
        left = LONGEST_PAUSE if self.governor.paused else self._agenda.next_at() - self._clock()
        if left > 0 and not self.waiting.queued:
            try:
                async with asyncio.timeout(left):
                    await self._wake.wait()
            except TimeoutError:
                pass
        self._wake.clear()

    async def _turn(self) -> None:
        """Follow new rules, do the job that is due, and write."""
        if self.governor.paused:
            await self._courier.write()
            return
        await self._reconciler.let_rules_pass()
        job = self._agenda.slow_job(self._clock())
        if job == "repair":
            await self._repair()
        elif job == "collect":
            self._collecting_since = self._clock()
            try:
                with self._asked["collect"].served():
                    await self._collect()
                if problem := _long_collection(self._collecting_since, self._clock()):
                    log.warning("finished removing expired addresses", problem=problem)
            finally:
                self._collecting_since = None
        elif job == "look":
            self._look()
        await self._courier.write()
        if self.writer.is_filling:
            self.writer.is_filling = False
            self._agenda.collect_now()

    def _failed(self, error: Exception) -> float:
        """Note an error that no single set is to blame for; return the seconds until the next try."""
        self.writer.failures += 1
        if isinstance(error, SetError) and error.cause in MISSING and not self._agenda.failures:
            log.warning("sets are missing; repairing", error=str(error))
            self._agenda.repair_now()
            return PAUSE if self.governor.paused else 0.0
        self._agenda.repair_soon()
        message = str(error) or f"no reply from the kernel within {CALL_TIMEOUT:g} s"
        if message != self.problem:
            log.error("not enforcing; retrying", error=message)
            self.problem = message
        return PAUSE

    # -- answers ----------------------------------------------------------------------------------------

    def _expire(self) -> None:
        """End the answers that have waited too long, and come back at the next deadline."""
        now = self._clock()
        self.waiting.expire(now, HOLDS)
        deadline = self.waiting.deadline
        self._timer = None
        if deadline is not None:
            self._timer = asyncio.get_running_loop().call_later(max(0.0, deadline - now), self._expire)

    # -- repair -----------------------------------------------------------------------------------------

    async def _repair(self) -> None:
        """Make firewall and sets as the rules want them. Their former state does not matter."""
        self._agenda.repair_begins(self._clock())
        self.repairs += 1
        with self._asked["repair"].served():
            try:
                await self._reconciler.repair_all()
            except Exception:
                self._agenda.repair_failed(self._clock())
                raise
        self.writer.tell_recovered()
        if self.problem is not None:
            log.info("enforcing again")
            self.problem = None
        if not self._plan.kernel.in_doubt():
            self._doubted_since = None
        self._reconciler.adopting = self._reconciler.adopting and not self._agenda.collecting
        self.ready.set()
        lasting = self.writer.failing.keys() <= self.writer.crowded  # a repair makes no room in a full set
        self._agenda.repair_ended(self._clock(), complete=lasting)

    # -- collection -------------------------------------------------------------------------------------

    async def _collect(self) -> None:
        """Let leases end, and take out the elements that no name needs any more."""
        self._agenda.collect_begins(self._clock())
        plan = self._plan
        gone, self._courier.written = self._courier.written, {}
        has_grown = bool(gone)
        self._short_since = plan.caches.passes.completed if room.announce_shortages(plan) else None
        unreported, done = 0, False
        while not done:
            step = self._collector.step(self._clock())
            unreported, done = unreported + step.unreported, step.done
            self._tell_of_evicted(step.removed)
            if step.unreported:
                self.rejudge.set()
            for key, pairs in step.removed.items():
                if any(pair.cause not in ("idle", "dropped") for pair in pairs):
                    self.rejudge.set_for([key])
            await self._courier.breathe()
            await self._courier.stepwise(plan.departed(step.removed, gone))
            await self._reconciler.let_rules_pass()
        theirs = {spec for spec in plan.kernel.sets() if not spec.ours}
        if not unreported:
            theirs.intersection_update(spec for spec, _ in gone)
        await self._reconciler.read_back(theirs)
        if unreported:
            await self._reconciler.compare_all(read=False)
        else:
            await self._reconciler.review(_emptied(gone))
        if has_grown:
            room.limit_leases(plan)

    # -- the log ----------------------------------------------------------------------------------------

    def _look(self) -> None:
        """Repair or collect early if there is a reason, and log troubles that are no failure."""
        now = self._clock()
        self._agenda.look_begins(now)
        if self.governor.is_moved():
            self._agenda.repair_now()
        can_make_room = self._short_since not in (None, self._plan.caches.passes.completed)
        if self._plan.caches.pressing or can_make_room:
            self._agenda.collect_now()
        if self.writer.crowded and now - self._told.get("full", -inf) >= FULL:
            self._told["full"] = now
            while self.writer.crowded:
                self._plan.make_room(self.writer.crowded.pop())
            self._agenda.collect_now()
        if self._plan.cut and "cut" not in self._told:
            self._told["cut"] = now
            key, name = self._plan.cut_of
            log.warning(
                "an answer needs too many set elements; its last addresses are not allowed",
                endpoint=key,
                name=names.to_text(name),
                hint="allow fewer ports for this name, or allow an address range with a firewall rule",
            )
        problem = _long_doubt(self._doubted_since, now)
        if problem is None:
            self._told.pop("doubt", None)
        elif "doubt" not in self._told:
            self._told["doubt"] = now
            log.warning("cannot verify the contents of the sets", problem=problem)

    def _tell_of_evicted(self, removed: Mapping[str, Sequence[Gone]]) -> None:
        """Log an address that a limit has cut off from its connections, once a minute for each endpoint."""
        now = self._clock()
        for key, pairs in removed.items():
            cut = [pair for pair in pairs if pair.cause == "evicted live"]
            if cut and now - self._told.get(key, -inf) >= SILENCE:
                self._told[key] = now
                log.warning(
                    "addresses with active connections were evicted from the sets",
                    endpoint=key,
                    name=names.to_text(cut[0].name),
                    address=addresses.to_text(cut[0].address),
                    others=len(cut) - 1,
                    hint="raise zombies.per_endpoint or cache.addresses_per_name; `dnsproxy why` tells which",
                )


def _long_doubt(since: float | None, now: float) -> str | None:
    """Return the problem if other programs have changed the sets for a long time."""
    if since is None or now - since < LONG_DOUBT:
        return None
    return (
        "cannot read the sets, because other programs have been changing the same tables for "
        f"{now - since:.0f} s; answers are delayed until their addresses are written again"
    )


def _long_collection(since: float | None, now: float) -> str | None:
    """Return the problem if the running collection has taken long."""
    if since is None or now - since < LONG_COLLECTION:
        return None
    return (
        f"closing expired addresses has taken {now - since:.0f} s so far, so some stay open for longer:"
        " give the daemon more CPU time, or lower cache.names_per_endpoint"
    )


def _emptied(some: dict[K, None]) -> Iterator[K]:
    """Walk over keys and let go of each, because freeing a million at once takes long."""
    while some:
        yield some.popitem()[0]
