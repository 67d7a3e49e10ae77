"""Brings the chains and the sets in line with the rules: for the changed endpoints, or for all.

*New rules.* Answers that wait are judged again. A client that has lost its permission gets the denial. An
answer that opens other elements now waits for those. Only the endpoints in the plan's worklist are looked at.
New elements are added, then the chains are switched, then revoked elements go. So a connection that both the
old and the new rules allow is not refused. Where that order could open what both forbid, the plan calls the
sets *unready*, and the order is the opposite.

*Repair.* A start, an error, a change by another program and a slow timer all lead to the same path. The sets
are made and checked, then read, then compared with the wanted elements, and the difference is written. A
repair does not rely on anything that happened before it. It takes a few endpoints at a time. New rules are
followed between two such groups, and then it goes on where it was. Answers are written between any two steps.
The timer's repair checks all chains, but only a portion of the sets, unless it finds something wrong.
"""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import structlog

from dnsproxy.errors import DnsproxyError, SetError
from dnsproxy.namemanager.courier import TRANSACTION, Courier, OutdatedError
from dnsproxy.namemanager.rejudge import Rejudge
from dnsproxy.namemanager.requests import Requests
from dnsproxy.namemanager.sweep import Portion, Sweep
from dnsproxy.namemanager.worklist import Worklist
from dnsproxy.namemanager.writer import MISSING

if TYPE_CHECKING:
    from collections.abc import (
        Callable,
        Coroutine,
        Iterable,
        Iterator,
        Sequence,
    )

    from dnsproxy.firewall.elements import SetSpec
    from dnsproxy.namemanager.agenda import Agenda
    from dnsproxy.namemanager.plan import Plan, Transaction
    from dnsproxy.rules.snapshot import InForce

_ENDPOINTS: Final = 8  # that are repaired before new rules have their turn
_SWITCHES: Final = 3  # in a row for an endpoint that keeps changing, before its revoked elements go
READS: Final = 32  # sets read back in one step

log = structlog.get_logger()


class Reconciler:
    """The jobs that compare the kernel with the plan. `ready`, `rejudge` and `drift` are the manager's."""

    def __init__(self, plan: Plan, courier: Courier, agenda: Agenda, clock: Callable[[], float]) -> None:
        self.ready = asyncio.Event()
        self.rejudge = Rejudge()
        self.drift = 0
        self.requests = Requests()  # of those who wait until the present rules are in force
        self.adopting = False  # another instance may have filled our sets: learn what they hold
        self._followed: InForce | None = None  # the last rules whose chains were put in force
        self._closed: set[str] = set()  # the closed endpoints whose sets were given up
        self._failed = False  # the last attempt to follow new rules
        self._plan = plan
        self._sweep = Sweep(plan)
        self._courier = courier
        self._writer = courier.writer
        self._governor = courier.governor
        self._agenda = agenda
        self._clock = clock

    # -- new rules --------------------------------------------------------------------------------------

    def hold_unready_sets(self) -> None:
        """Let no answer rely on the sets that wait for the chain of their endpoint."""
        if self._governor.firewall is not None:
            self._plan.kernel.pending |= self._plan.worklist.unready

    async def let_rules_pass(self) -> None:
        """Follow new rules, if there are any. Jobs call this where they hold no decision about an element."""
        if self._agenda.due(self._clock()) == "follow":
            await self._follow()

    async def _follow(self) -> None:
        """Put the present rules in force for the endpoints that they touch. An error loses none of them."""
        self._agenda.follow_begins()
        with self.requests.served():
            try:
                await self._follow_once()
            except SetError as error:
                if error.cause not in MISSING:
                    raise
                await self._follow_once()  # another program has deleted sets, and this makes them again

    async def _follow_once(self) -> None:
        plan, is_first = self._plan, self._followed is None and not self.ready.is_set()
        worklist = plan.under_way
        try:
            for _ in range(_SWITCHES):
                worklist.add(plan.worklist)
                plan.worklist = Worklist()
                await self._follow_chains(plan.force, worklist, is_first=is_first)
                # Elements are judged by the newest rules, so the chains should have those too.
                if worklist.endpoints.isdisjoint(plan.worklist.endpoints):
                    break
            if not is_first:  # else the first repair comes next
                await self._follow_sets(worklist)
        except BaseException:
            self._failed = True
            raise
        plan.under_way, self._failed = Worklist(), False
        if self.ready.is_set():
            self.rejudge.set_for(worklist.endpoints)

    async def _follow_chains(self, force: InForce, worklist: Worklist, *, is_first: bool) -> None:
        plan, leaving = self._plan, list(self._plan.leaving)
        await self._courier.judge_all()
        if self._governor.firewall is not None:
            await (self._fill_at_start(worklist) if is_first else self._fill_ahead(worklist))
        await self._courier.while_answers_pass(self._governor.enforce(force))
        if self._governor.paused:
            raise OutdatedError
        self._followed = force
        for spec in leaving:
            plan.leaving.pop(spec, None)
            self._writer.forget(spec)
        await self._follow_closed(worklist)
        worklist.unready.clear()
        plan.kernel.pending.clear()
        self.hold_unready_sets()  # of rules that came meanwhile
        self._courier.waiting.put_back(self._courier.waiting)

    async def _fill_at_start(self, worklist: Worklist) -> None:
        """Fill the sets that the last process has not left filled, as after a flush of the ruleset."""
        specs = worklist.unready & self._plan.kernel.required.keys()
        if self.adopting:
            # Queries wait, and the former instance has left all sets. Only 0.2.0 has other ones for grants.
            specs = {spec for spec in specs if spec.until}
        await self._writer.check(specs)
        if empty := set(filter(self._writer.is_empty, specs)):
            await self._apply(
                self._plan.additions(worklist.endpoints, TRANSACTION, is_due=empty.__contains__)
            )

    async def _fill_ahead(self, worklist: Worklist) -> None:
        """Clear the unready sets of former rules' elements, and add all that the old chains can bear."""
        kernel = self._plan.kernel
        unnamed = worklist.unready - kernel.fit  # new sets, which no rule looks into yet

        def is_due(spec: SetSpec) -> bool:
            return spec in unnamed or (spec not in kernel.pending and not self._failed)

        await self._check_and_revoke([spec for spec in worklist.unready if spec in kernel.required])
        await self._apply(self._plan.additions(worklist.endpoints, TRANSACTION, is_due=is_due))

    async def _follow_closed(self, worklist: Worklist) -> None:
        """Give up the sets of closed endpoints, and add those that are open again to the worklist."""
        places = filter(None, map(self._plan.places.get, self._governor.closed))
        connections = self._plan.policy.connections
        closed = {place.key for place in places if not connections(place.view.endpoint).refuses_nothing}
        former, self._closed = self._closed, closed
        worklist.endpoints |= former - self._closed
        closing = [key for key in self._closed if key not in former or key in worklist.endpoints]
        for place in filter(None, map(self._plan.places.get, closing)):
            self._plan.opened.forget(place.key)
            for spec in place.sets.values():
                self._writer.forget(spec)
                self._plan.kernel.failed(spec)
        if closing:
            await self._prune()

    async def _follow_sets(self, worklist: Worklist) -> None:
        plan = self._plan
        later = plan.kernel.pending - plan.kernel.fit  # the new sets of rules that came meanwhile
        own = [spec for spec in self._sets_of(worklist.endpoints) if spec not in later]
        failed_before = set(self._writer.failing)
        for spec in own:  # a set that was full may have room under the new rules
            self._writer.failing.pop(spec, None)
            self._writer.crowded.discard(spec)
        await self._check_and_revoke([*own, *worklist.sets])
        await self._apply(plan.additions(worklist.endpoints, TRANSACTION))
        if failing := self._writer.failing.keys() - self._writer.crowded:  # they may keep revoked elements
            self._agenda.repair_failing_sets(any_new=not failing <= failed_before)
        for spec in worklist.sets:
            if spec.ours and spec not in plan.kernel.required and not plan.kernel.size(spec):
                self._writer.forget(spec)

    async def _check_and_revoke(self, specs: Sequence[SetSpec]) -> None:
        """Make some sets exist, and delete the elements that the rules do not open."""
        kernel = self._plan.kernel
        unchecked = {spec for spec in specs if spec in kernel.required and spec not in kernel.fit}
        # After a failure, another program may have deleted any of them.
        await self._writer.check(filter(kernel.required.__contains__, specs) if self._failed else unchecked)
        is_known = self.ready.is_set() and not self.adopting and not self._failed
        await self.read_back(spec for spec in specs if spec in unchecked or not (spec.ours and is_known))
        if not self._agenda.collecting:
            # We have adopted what the other instance needs in the sets of endpoints, but not in shared ones.
            shared = kernel.required.keys() & self._plan.unowned_sets()
            specs = [spec for spec in specs if spec not in shared]
        await self._apply(
            self._plan.review(kernel.elements(specs), TRANSACTION), revoking=self._agenda.revoking
        )

    def _sets_of(self, keys: Iterable[str]) -> list[SetSpec]:
        """Return the sets of some endpoints, as far as these exist and are not closed."""
        places = (self._plan.places.get(key) for key in keys if key not in self._closed)
        return [spec for place in places if place is not None for spec in place.sets.values()]

    async def _prune(self) -> None:
        kept = [*self._sets_of(self._plan.places), *self._plan.leaving]
        await self._courier.while_answers_pass(self._governor.prune({spec.name for spec in kept}))

    # -- repair -----------------------------------------------------------------------------------------

    async def repair_all(self) -> None:
        """Make the firewall and the sets as the rules want them, whatever their former state."""
        plan = self._plan
        mended, closed = self._governor.mended, self._closed
        problem = await _error_of(self._repair_chains())  # revoked addresses leave the sets all the same
        failing = set(self._writer.failing)
        self._writer.retry_all()
        specs = (*self._sets_of(plan.places), *plan.unowned_sets())
        await self._writer.check(filter(self._is_settled, specs))
        are_chains_intact = problem is None and mended == self._governor.mended and closed == self._closed
        is_routine = self._agenda.is_routine and are_chains_intact and not self.adopting
        if is_routine and await self._passes_spot_check(specs, failing):
            return
        await self.compare_all(read=True)
        self.rejudge.set()
        if problem is not None:
            await self.review(plan.kernel.elements(list(plan.leaving)))  # the old chains still name these
            raise problem

    async def _passes_spot_check(self, specs: Iterable[SetSpec], failed: set[SetSpec]) -> bool:
        """Compare a portion of the sets. Return False if there is a reason to compare all of them."""
        kernel, drift = self._plan.kernel, self.drift
        has_recovered = bool(failed - self._writer.failing.keys())  # A set that is still missing has not.
        was_emptied = any(self._writer.is_empty(spec) and kernel.size(spec) for spec in specs)
        if has_recovered or was_emptied or kernel.in_doubt():
            return False
        await self.let_rules_pass()
        await self._compare(self._sweep.next_portion(), read=True)
        self._writer.forget_empty()
        return self.drift == drift

    def _is_settled(self, spec: SetSpec) -> bool:
        return spec in self._plan.kernel.required and spec not in self._plan.kernel.pending

    async def _repair_chains(self) -> None:
        self._governor.retry_closed()
        if self._followed is None or not self._governor.follows(self._followed) or self._failed:
            await self._follow()
        if self._followed is not None and self._governor.firewall is not None:
            await self._courier.while_answers_pass(self._governor.repair(self._followed))
            await self._follow_closed(self._plan.worklist)
            await self._prune()

    async def compare_all(self, *, read: bool) -> None:
        """Give all sets the wanted elements, a few endpoints at a time. With `read`, ask the kernel first."""
        await self.let_rules_pass()
        await self._compare(Portion(list(self._plan.places), shared_sets=True), read=read)

    async def _compare(self, portion: Portion, *, read: bool) -> None:
        plan, kernel, keys = self._plan, self._plan.kernel, portion.endpoints
        if read and portion.shared_sets:
            await self.read_back(spec for spec in plan.unowned_sets() if spec not in plan.worklist.sets)
        for at in range(0, len(keys), _ENDPOINTS):
            await self.let_rules_pass()
            group = keys[at : at + _ENDPOINTS]
            specs = [spec for spec in self._sets_of(group) if spec in kernel.fit]
            if read:
                await self.read_back(specs)
            # The read has adopted all that another instance may need, so the rest is revoked.
            await self.review(kernel.elements(specs), revoking=read and self._agenda.revoking)
            await self._apply(plan.additions(group, TRANSACTION))
        # Shared sets come last, because the names that need their elements may have been adopted just now.
        if portion.shared_sets:
            await self.review(kernel.elements(plan.unowned_sets()))

    async def review(self, candidates: Iterator[tuple[SetSpec, bytes]], *, revoking: bool = False) -> None:
        """Delete those of some elements that no name needs, unless another instance may need them."""
        while (revoking or self._agenda.collecting) and (some := list(islice(candidates, TRANSACTION))):
            await self.let_rules_pass()
            await self._apply(self._plan.review(some, TRANSACTION), revoking=revoking)

    async def read_back(self, specs: Iterable[SetSpec]) -> None:
        """Take over the content of sets. At the start, and beside another instance, learn from it as well."""
        kernel, started = self._plan.kernel, self.ready.is_set()
        missing = unexpected = 0
        left = deque(spec for spec in specs if spec not in kernel.unfit)
        while left:
            with kernel.reading():
                for spec, content, epoch in await self._courier.while_answers_pass(
                    self._writer.read(left, READS)
                ):
                    if self.adopting or not started:
                        # The other instance still answers its last queries, also before our first read.
                        await self._courier.stepwise(
                            self._plan.adopt(spec, content, self._clock(), fresh=self.adopting)
                        )
                    found = kernel.found(spec, content, certain=kernel.epoch == epoch)
                    counts = await self._courier.stepwise(found)
                    missing, unexpected = missing + counts[0], unexpected + counts[1]
            await self._courier.breathe()
        if started and (missing or unexpected):
            self.drift += missing + unexpected
            log.warning("another program changed the sets; repairing", missing=missing, extra=unexpected)

    async def _apply(self, changes: Iterator[Transaction], *, revoking: bool = False) -> None:
        """Write transactions, each before the next is worked out.

        While deletions pause, only `revoking` deletes elements: another instance may rely on the others.
        """
        for unneeded, adds in changes:
            deletes = unneeded if revoking or self._agenda.collecting else ()
            if deletes or adds:
                await self._writer.write(deletes, adds)
            await self._courier.breathe()


async def _error_of(call: Coroutine[Any, Any, None]) -> Exception | None:
    """Wait for a call to the kernel, and return its error."""
    try:
        await call
    except (DnsproxyError, OSError) as error:
        return error
    return None
