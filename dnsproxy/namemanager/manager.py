"""The single writer: one task makes all changes to the sets, and no answer leaves before its elements count.

*Acknowledged elements.* An answer may rely on an element only after the kernel has acknowledged it, and only
until just before its deletion is requested. A cached address does not count while its write is on its way.
applied.py keeps this record. This file decides in which order things happen.

*Group commit.* Answers that have to wait gather while a transaction is on its way, and the next transaction
takes the elements of all of them. So its size follows the load, without a timer. No answer has a task of its
own, and a client that gives up takes no write with it. After the write each answer is looked at: it leaves if
all its elements count, else it gets another turn. An element is written even if its name has left the cache
meanwhile; the next repair removes it.

*Repair.* A start, new rules, an error, a change by another program and a slow timer all lead to the same
path. The sets are made and checked, then read, then compared with the wanted elements, and the difference is
written. A repair does not rely on anything that happened before it. It is cut into steps, and waiting answers
are written between two steps. After a change of the rules, the difference is written once before our sets are
read, because reading may take long and revoked addresses have to go at once.

*Collection.* Leases end, and only the elements of names that have left the caches are looked at.

*New rules.* Answers that wait are judged again. A client that has lost its permission gets the denial. An
answer that opens other elements now waits for those.

*Firewall.* If the daemon keeps the chains as well (governor.py), a repair begins with them, so that a new
endpoint is governed from its first packet on. The state is "enforcing" only if all chains were read back.

*Doubt.* After a change by another program, no element counts until it was written again or read back. An
answer of the kernel to an earlier question counts for nothing either. Doubt delays no deletion. If it lasts
longer than LONG_DOUBT seconds, the state and the log say so.

*Failure.* A set that is at fault fails alone (writer.py). Any other error, such as missing rights or no
answer from the kernel, makes the state "not enforcing" until a repair succeeds. Answers are written all the
same meanwhile, as far as that works.

*Deadlines* depend on none of this. A timer of the event loop ends the answers that have waited too long, also
while a transaction hangs.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from contextlib import closing, contextmanager
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeVar

import structlog

from dnsproxy.errors import DnsproxyError, SetError
from dnsproxy.namemanager.agenda import LONGEST_PAUSE, PAUSE, Agenda
from dnsproxy.namemanager.governor import Governor
from dnsproxy.namemanager.waiting import STOPPED, Waiting
from dnsproxy.namemanager.writer import CALL_TIMEOUT, MISSING, SetWriter
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence

    from dnsproxy.cache.gc import Collector
    from dnsproxy.cache.zombies import Gone
    from dnsproxy.firewall.elements import SetSpec
    from dnsproxy.namemanager.governor import FirewallBackend
    from dnsproxy.namemanager.plan import Plan, Transaction
    from dnsproxy.namemanager.waiting import Hold
    from dnsproxy.namemanager.writer import Sets
    from dnsproxy.rules.snapshot import InForce

    K = TypeVar("K")
    T = TypeVar("T")

TRANSACTION: Final = 1000  # elements in one transaction, 4 ms in the kernel
READS: Final = 32  # sets read back in one step
HOLDS: Final = 100  # answers that end or are judged in one step, one to two milliseconds
FULL: Final = 10.0  # seconds between two collections because a set is full
SILENCE: Final = 60.0  # seconds until the log names the same endpoint again
LONG_DOUBT: Final = 30.0  # seconds of doubt after which it is a problem
LONG_COLLECTION: Final = 60.0  # seconds of one collection after which it is a problem

log = structlog.get_logger()


class OutdatedError(Exception):
    """New rules have come, so the job that follows the old ones has ended early."""


class NameManager:
    """The task that writes, and the answers that wait for it.

    `waiting` has the answers, `agenda` the times of the slow jobs, `governor` the firewall. `clock` is the
    clock of the answers and of the agenda.

    `ready` is set when the first repair is done. `problem` says why nothing is enforced. `repairs` counts
    repairs, `drift` the elements that other programs had taken out or put in.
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
        self.ready = asyncio.Event()
        self.rejudge = asyncio.Event()  # set when a live connection may have lost its permission
        self.problem: str | None = None
        self.repairs = self.drift = 0
        self.waiting = Waiting(plan) if waiting is None else waiting
        self.writer = SetWriter(sets, plan.kernel)
        self.governor = Governor(firewall)
        self._plan = plan
        self._collector = collector
        self._clock = clock
        self._agenda = Agenda(clock()) if agenda is None else agenda
        self._wake = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._asked = {job: Requests() for job in ("follow", "repair", "collect")}  # of people who wait
        self._adopting = False  # another instance may have filled our sets: learn what they hold
        self._written = self._followed = 0  # editions of the plan: last written, followed by the present job
        self._doubted_since: float | None = None
        self._collecting_since: float | None = None  # the beginning of the running collection
        self._told: dict[str, float] = {}  # when the log has named a trouble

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
        if self._plan.enforce(force, followed=self.governor.follows(self._plan.force)):
            self._agenda.repair_now()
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

    def pause_deletions(self) -> None:
        """Let no lease end and no element leave: another instance serves from the same sets."""
        self._agenda.collecting = False
        self._adopting = True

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
        """Return when the kernel has the chains and the sets of the present rules; raise the error if not."""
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
                        self._agenda.repair_now()  # it does what the job has left undone
                        if self._asked["collect"]:
                            self._agenda.collect_now()
                    except (DnsproxyError, OSError) as error:  # TimeoutError is an OSError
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
                log.warning("cannot watch for changes of the sets by others", error=str(error))
                await asyncio.sleep(LONGEST_PAUSE)
            else:
                self.foreign_change(firewall=firewall)

    async def _until_due(self) -> None:
        left = self._agenda.next_at() - self._clock()
        if left > 0 and not self.waiting.queued:
            self._plan.leaving.clear()  # the firewall has deleted them, and nothing is on its way to them
            try:
                async with asyncio.timeout(left):
                    await self._wake.wait()
            except TimeoutError:
                pass
        self._wake.clear()

    async def _turn(self) -> None:
        """Follow new rules, do the job that is due, and write."""
        job = self._agenda.due(self._clock())
        if job == "follow":
            await self._follow()
        elif job == "repair":
            await self._repair()
        elif job == "collect":
            self._collecting_since = self._clock()
            try:
                with self._asked["collect"].served():
                    await self._collect()
                if problem := _long_collection(self._collecting_since, self._clock()):
                    log.warning("a long clean-up has ended", problem=problem)
            finally:
                self._collecting_since = None
        elif job == "look":
            self._look()
        await self._write()

    def _failed(self, error: Exception) -> float:
        """Note an error that no single set is to blame for; return the seconds until the next try."""
        self.writer.failures += 1
        if isinstance(error, SetError) and error.cause in MISSING and not self._agenda.failures:
            log.warning("sets are gone, repairing", error=str(error))
            self._agenda.repair_now()
            return 0.0
        self._agenda.repair_soon()
        message = str(error) or f"no answer from the kernel within {CALL_TIMEOUT:g} s"
        if message != self.problem:
            log.error("not enforcing, trying again", error=message)
            self.problem = message
        return PAUSE

    # -- answers ----------------------------------------------------------------------------------------

    async def _write(self) -> None:
        """Write one transaction of the elements that answers wait for, and let the answers go.

        Sets that were failing before are written last, so that no other answer waits for them.
        """
        elements, left = self.waiting.take(TRANSACTION)
        failing = self.writer.failing
        late = [element for element in elements if element.spec in failing] if failing else []
        early = [element for element in elements if element.spec not in failing] if late else elements
        try:
            for adds in (early, late):
                if adds:
                    await self.writer.write((), adds)
                left = await self._settle(left)
        except BaseException:
            self.waiting.put_back(left)
            raise
        closed = self.writer.failing.keys() | self._plan.kernel.unfit
        if left and closed:
            self.waiting.refuse_for(left, closed, self._clock())
        if left:
            self.waiting.put_back(left)

    async def _settle(self, holds: Sequence[Hold]) -> list[Hold]:
        """Release the answers that have all their elements, in steps; return the others."""
        left: list[Hold] = []
        for at in range(0, len(holds), HOLDS):
            if at:
                await asyncio.sleep(0)
            left += self.waiting.settle(holds[at : at + HOLDS], self._clock())
        return left

    def _expire(self) -> None:
        """End the answers that have waited too long, and come back at the next deadline."""
        now = self._clock()
        self.waiting.expire(now, HOLDS)
        deadline = self.waiting.deadline
        self._timer = None
        if deadline is not None:
            self._timer = asyncio.get_running_loop().call_later(max(0.0, deadline - now), self._expire)

    async def _breathe(self) -> None:
        """Between two steps of a job, let the loop turn and answers pass. OutdatedError if new rules came."""
        await asyncio.sleep(0)
        if self.waiting.queued:
            await self._write()
        if self._followed != self._plan.edition:
            raise OutdatedError

    async def _while_answers_pass(self, call: Coroutine[Any, Any, T]) -> T:
        """Wait for a long call, and write the elements of answers that come meanwhile."""
        running = asyncio.get_running_loop().create_task(call)
        running.add_done_callback(lambda _: self._wake.set())
        try:
            while not running.done():
                await self._wake.wait()
                self._wake.clear()
                if self.waiting.queued:
                    await self._write()
            return running.result()
        finally:
            running.cancel()

    async def _stepwise(self, steps: Generator[None, None, T]) -> T:
        """Work in steps, breathing between them; return their result. A failure abandons them."""
        with closing(steps):
            while True:
                try:
                    next(steps)
                except StopIteration as end:
                    result: T = end.value
                    return result
                await self._breathe()

    # -- repair -----------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Follow new rules: judge the answers that wait, and make the chains and the sets."""
        self._agenda.follow_begins()
        self._followed = self._plan.edition
        for at, hold in enumerate(self.waiting, 1):
            self.waiting.judge(hold, self._clock())
            if at % HOLDS == 0:
                await asyncio.sleep(0)
        kernel, leaving = self._plan.kernel, dict(self._plan.leaving)
        for spec in leaving:
            kernel.forget(spec)  # from now on no answer may rely on its elements
        kernel.restore((), leaving)  # but a repair has to read the sets that the firewall does not delete
        with self._asked["follow"].served():
            await self.governor.enforce(self._plan.force)
            for spec, is_gone in leaving.items():
                if is_gone and spec not in kernel.required:
                    kernel.forget(spec)
            await self.writer.check(kernel.required.keys() - kernel.fit - kernel.unfit)
        if self.ready.is_set():
            self.rejudge.set()

    async def _repair(self) -> None:
        """Make firewall and sets as the rules want them. Their former state does not matter."""
        self._agenda.repair_begins(self._clock())
        self.repairs += 1
        with self._asked["repair"].served():
            try:
                await self._repair_all()
            except (DnsproxyError, OSError):
                self._agenda.repair_failed(self._clock())
                raise
        self.writer.tell_recovered()
        if self.problem is not None:
            log.info("enforcing again")
            self.problem = None
        if not self._plan.kernel.in_doubt():
            self._doubted_since = None
        self._adopting = self._adopting and not self._agenda.collecting
        self.ready.set()
        lasting = self.writer.failing.keys() <= self.writer.crowded  # a repair makes no room in a full set
        self._agenda.repair_ended(self._clock(), complete=lasting)

    async def _repair_all(self) -> None:
        kernel, problem = self._plan.kernel, None
        try:
            await self.governor.repair(self._plan.force)
        except (DnsproxyError, OSError) as error:
            problem = error  # revoked addresses leave the sets all the same
        self.writer.retry_all()
        await self.writer.check(kernel.required)
        sets = kernel.sets()
        if self._written != self._plan.edition and self.ready.is_set():
            await self._read_back([spec for spec in sets if not spec.ours])
            await self._write_difference()
            sets = [spec for spec in sets if spec.ours]
        await self._read_back(sets)
        await self._write_difference()
        self.rejudge.set()
        if problem is not None:
            raise problem

    async def _read_back(self, specs: Iterable[SetSpec]) -> None:
        """Take over the content of sets. At the start, and beside another instance, learn from it as well."""
        kernel, started = self._plan.kernel, self.ready.is_set()
        missing = unexpected = 0
        left = deque(spec for spec in specs if spec not in kernel.unfit)
        while left:
            with kernel.reading():
                for spec, content, epoch in await self._while_answers_pass(self.writer.read(left, READS)):
                    if self._adopting or not started:
                        await self._stepwise(self._plan.adopt(spec, content, self._clock(), fresh=started))
                    found = kernel.found(spec, content, certain=kernel.epoch == epoch)
                    counts = await self._stepwise(found)
                    missing, unexpected = missing + counts[0], unexpected + counts[1]
            await self._breathe()
        if started and (missing or unexpected):
            self.drift += missing + unexpected
            log.warning("sets had been changed by others, repairing", missing=missing, extra=unexpected)

    async def _write_difference(self) -> None:
        """Write the difference between the sets and the wanted elements."""
        await self._apply(self._plan.changes(TRANSACTION, deletes=self._agenda.collecting))
        self._written = self._followed

    async def _apply(self, changes: Iterator[Transaction]) -> None:
        """Write transactions, each before the next is worked out.

        If deletions pause meanwhile, no further element is deleted: another instance has begun to rely on it.
        """
        for unneeded, adds in changes:
            deletes = unneeded if self._agenda.collecting else ()
            if deletes or adds:
                await self.writer.write(deletes, adds)
            await self._breathe()

    # -- collection -------------------------------------------------------------------------------------

    async def _collect(self) -> None:
        """Let leases end, and take out the elements that no name needs any more."""
        self._agenda.collect_begins(self._clock())
        plan = self._plan
        gone: dict[tuple[SetSpec, bytes], None] = {}
        unreported, done = 0, False
        while not done:
            step = self._collector.step(self._clock())
            unreported, done = unreported + step.unreported, step.done
            self._tell_of_evicted(step.removed)
            if step.unreported or any(
                pair.cause != "idle" for pairs in step.removed.values() for pair in pairs
            ):
                self.rejudge.set()
            await self._breathe()
            await self._stepwise(plan.departed(step.removed, gone))
        theirs = {spec for spec in plan.kernel.sets() if not spec.ours}
        if not unreported:
            theirs.intersection_update(spec for spec, _ in gone)
        await self._read_back(theirs)
        if unreported:
            await self._write_difference()
        elif gone:
            await self._apply(plan.review(_emptied(gone), TRANSACTION))

    # -- the log ----------------------------------------------------------------------------------------

    def _look(self) -> None:
        """Repair or collect early if there is a reason, and log troubles that are no failure."""
        now = self._clock()
        self._agenda.look_begins(now)
        if self.governor.is_moved():
            self._agenda.repair_now()
        if self._plan.caches.pressing:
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
                "an answer would open too many elements; its last addresses are not learned",
                endpoint=key,
                name=names.to_text(name),
                hint="open fewer ports for this name, or a range of addresses by a firewall rule",
            )
        problem = _long_doubt(self._doubted_since, now)
        if problem is None:
            self._told.pop("doubt", None)
        elif "doubt" not in self._told:
            self._told["doubt"] = now
            log.warning("sets are in doubt", problem=problem)

    def _tell_of_evicted(self, removed: Mapping[str, Sequence[Gone]]) -> None:
        """Log an address that a limit has cut off from its connections, once a minute for each endpoint."""
        now = self._clock()
        for key, pairs in removed.items():
            cut = [pair for pair in pairs if pair.cause == "evicted live"]
            if cut and now - self._told.get(key, -inf) >= SILENCE:
                self._told[key] = now
                log.warning(
                    "addresses with live connections had to leave the sets",
                    endpoint=key,
                    name=names.to_text(cut[0].name),
                    address=addresses.to_text(cut[0].address),
                    others=len(cut) - 1,
                    hint="raise zombies.per_endpoint, or see what this endpoint connects to",
                )


def _long_doubt(since: float | None, now: float) -> str | None:
    """Return the problem if other programs have changed the sets for a long time."""
    if since is None or now - since < LONG_DOUBT:
        return None
    return (
        f"other programs have kept changing tables that we use for {now - since:.0f} s: the sets cannot be"
        " read back in between; answers wait until their addresses are written anew"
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


class Requests:
    """The requests for a job. One that comes while the job is being done waits for the next time."""

    def __init__(self) -> None:
        self._futures: list[asyncio.Future[None]] = []

    def __bool__(self) -> bool:
        return bool(self._futures)

    def ask(self) -> asyncio.Future[None]:
        """Return a future that ends with the job, or with its error."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures.append(future)
        return future

    @contextmanager
    def served(self) -> Iterator[None]:
        """Do the job in this block. Any exception but a known error leaves the requests for the next time."""
        futures, self._futures = self._futures, []
        try:
            yield
        except (DnsproxyError, OSError) as error:
            for each in futures:
                if not each.done():
                    each.set_exception(error)
            raise
        except BaseException:
            self._futures += futures
            raise
        for each in futures:
            if not each.done():
                each.set_result(None)

    def cancel(self) -> None:
        """End all requests: the job will not be done any more."""
        for each in self._futures:
            each.cancel()
