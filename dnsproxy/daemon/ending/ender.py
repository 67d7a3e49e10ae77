"""Ends the connections to withdrawn addresses, unless the user's rules would admit them anyway.

Nearly every firewall begins with `ct state established accept`, so it judges a connection only once. When a
name loses its permission, we therefore ask the rules again, in a *review*:

    1. find the withdrawn addresses (withdrawals.py), and the connections that they concern (losses.py)
    2. work out whether the rules would admit each of these as a new connection (verdicts.py)
    3. put those that they would refuse into the guard, so that no server reopens them (firewall/guard.py)
    4. delete their conntrack entries, so that the rules judge the client's next packet

For example, example.com is removed during a download, and a tunnel to the same address has a rule of its own.
The download ends, and the tunnel goes on. The address stays withdrawn while the tunnel lasts, and each load
of the rules causes another review. So the tunnel ends when the user removes its rule.

While the rules are lifted, the kernel may track no connections. So the withdrawn addresses then *wait* even
without one. When the rules return, a connection shows with its next packet, and several reviews look for it.

docs/design/ending.md has the reasons.
"""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final, TypeVar, cast

import structlog

from dnsproxy.daemon.ending import stored
from dnsproxy.daemon.ending.directions import live_connections
from dnsproxy.daemon.ending.ended import EndedFlows, guarded_packets
from dnsproxy.daemon.ending.losses import Losses
from dnsproxy.daemon.ending.withdrawals import Withdrawals
from dnsproxy.errors import DnsproxyError
from dnsproxy.firewall.guard import key_of
from dnsproxy.firewall.maps import GUARD_SECONDS
from dnsproxy.linux import flows
from dnsproxy.nftables.guard import NftGuard
from dnsproxy.util.stored import skipping_unreadable
from dnsproxy.util.waiting import first

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator, Iterable
    from contextlib import AbstractContextManager

    from dnsproxy.daemon.ending.fillers import Filler, SetId
    from dnsproxy.daemon.ending.losses import Rulings, Suspect
    from dnsproxy.linux.flows import Tracked
    from dnsproxy.namemanager.elements import TableId
    from dnsproxy.namemanager.manager import NameManager
    from dnsproxy.namemanager.plan import Plan
    from dnsproxy.nftables.sets import NftSets
    from dnsproxy.state.journal import Stored
    from dnsproxy.state.keeper import Keeper

_T = TypeVar("_T")

PERIOD: Final = GUARD_SECONDS / 2  # seconds between two reviews while an address is withdrawn
FIRST_PAUSE: Final = 1.0  # seconds until the next review after an error or a return of the rules; it doubles
LONGEST_WAIT: Final = 86_400.0  # seconds from the last withdrawal; some machines never get rules
SETTLE: Final = 0.3  # seconds after a change of the rules, in which a script may load the rest
RESTS: Final = 4  # the rest before the review of a further load, in times of the last review
STEP: Final = 0.002  # seconds of work before queries have their turn

log = structlog.get_logger("dnsproxy")


class ConnectionEnder:
    """The task that reviews the connections to withdrawn addresses, and keeps the guard."""

    def __init__(self, plan: Plan, manager: NameManager, keeper: Keeper | None, own_table: TableId) -> None:
        self.withdrawals = Withdrawals(plan)
        self.problem = ""  # why the last review has failed
        self._plan = plan
        self._manager = manager
        self._keeper = keeper
        self._sets = cast("NftSets", manager.writer.sets)
        self._guard = NftGuard(self._sets, own_table)
        self._losses = Losses()
        self._ended = EndedFlows()
        self._guard_due_at = -inf  # when its elements have to be written again
        self._withdrawn_at = time.monotonic()
        self._lifted_at: dict[Filler, float] = {}  # when no rule last read the sets of each waiting filler
        self._have_rules_returned = False  # for one of those fillers

    def cutting(self, keys: Iterable[str], matches: Callable[[bytes], bool]) -> AbstractContextManager[None]:
        """Wrap the removal of some names from some endpoints, so that their connections end afterwards."""
        return self.withdrawals.cutting(keys, matches)

    def restore(self, state: Stored) -> None:
        """Go on where the last process has stopped. Call this after the caches and claims are restored."""
        former_fillers = []
        with skipping_unreadable(stored.FILLERS):
            former_fillers = stored.unpack_fillers(state.memo.get(stored.FILLERS, b"[]"))
        self._losses, self._ended = Losses(), EndedFlows()
        if stored.WITHDRAWN in state.memo:
            with skipping_unreadable(stored.WITHDRAWN):
                self._losses, ended = stored.unpack_withdrawn(state.memo[stored.WITHDRAWN])
                self._ended.update(ended)
        self.withdrawals.restore(state, former_fillers)

    async def run(self) -> None:
        """Review the connections whenever their verdicts can have changed, until this is cancelled."""
        # A saved ruleset can bring a withdrawn element back, which admits connections until the repair.
        repairs, guard_changes = self._manager.has_compared_all, self._sets.watch_table(self._guard.table)
        loads = self._sets.watch_rules()
        await self._manager.ready.wait()
        next_pause = FIRST_PAUSE
        while True:
            began = time.monotonic()
            for event in repairs, guard_changes, loads:
                if event.is_set():
                    self._guard_due_at = -inf
                event.clear()
            await self._try_review()

            if self.problem or self._have_rules_returned:
                pause, next_pause = next_pause, min(2 * next_pause, PERIOD)
            else:
                pause, next_pause = PERIOD, FIRST_PAUSE
            has_news = self.withdrawals.has_news.wait()
            if self._losses or self.problem:
                # Some programs change their rules all the time, so the reviews of loads have to rest.
                rested_at = time.monotonic() + min(RESTS * (time.monotonic() - began), PERIOD)
                changes = (_after(each, not_before=rested_at) for each in (repairs, guard_changes, loads))
                await first(has_news, *changes, asyncio.sleep(min(pause, self._seconds_to_renewal())))
            else:
                await first(has_news, repairs.wait(), guard_changes.wait())

    def _seconds_to_renewal(self) -> float:
        is_scheduled = bool(self._ended) and self._guard_due_at > -inf
        return self._guard_due_at - time.monotonic() if is_scheduled else inf

    async def _try_review(self) -> None:
        """Make a review. After an error, the next edit must not wait for a restart of the task."""
        try:
            await self._review()
        except DnsproxyError as error:
            if str(error) != self.problem:
                log.warning("cannot end the connections of withdrawn names; retrying", error=str(error))
            self.problem, self._guard_due_at = str(error), -inf
        else:
            self.problem = ""
        finally:
            await self._store()

    async def _review(self) -> None:
        if await _in_steps(self._losses.add(self.withdrawals.take())):
            self._withdrawn_at = time.monotonic()
        if self._losses and not self._plan.force.switched_off:
            # The client's next packet has to find the sets without the address. The manager reports errors.
            with suppress(DnsproxyError, OSError):
                await self._manager.in_force()
            await self._end_connections()
        if not self._ended or self._plan.force.switched_off:
            await self._guard.replace([])
            self._guard_due_at = -inf

    async def _end_connections(self) -> None:
        """Restore the guard for the connections that have ended earlier, and then end the present ones."""
        earlier = await self._earlier_suspects()
        guarded, guard_error = [], None
        # An edit changes nothing for thousands of earlier connections, and must not wait for them.
        if time.monotonic() >= self._guard_due_at:
            self._guard_due_at = time.monotonic() + PERIOD
            guarded = await self._to_guard(earlier)
            guard_error = await _error_of(self._guard.replace(list(guarded_packets(guarded))))

        entries = await self._entries()
        present = await _in_steps(self._losses.suspects(self._plan, entries))
        fillers = self._losses.fillers()
        rulings, read_sets = await self._judge(present, {each for filler in fillers for each in filler.sets})
        choose = self._losses.choose_ending
        ending, next_doubts = await asyncio.to_thread(choose, rulings, read_sets, self.withdrawals.fillers())
        # While the guard was missing, a server may have opened an entry with its next packet.
        replies = {flow.reply for flow in guarded}
        reopened = [entry for entry in entries.values() if entry.flow.original in replies]

        further = await asyncio.to_thread(self._note_ended, ending, entries.values())
        guard_error = await _error_of(self._guard.add(list(guarded_packets(further)))) or guard_error
        await asyncio.to_thread(flows.delete, [*(entries[flow] for flow in ending), *reopened])
        self._losses.set_doubts(next_doubts)
        write = log.info if ending else log.debug
        write("reviewed the connections to withdrawn addresses", ended=len(ending), judged=len(present))

        # During a take-over, the shared sets keep the addresses, so further connections may still come.
        if self._manager.sharing.collects:
            remembered = [suspect for suspect in earlier if suspect.flow in self._ended]
            waiting = self._waiting_fillers(fillers, read_sets)
            await asyncio.to_thread(self._losses.keep_only, [*remembered, *present], waiting)
        if guard_error is not None:  # The entries had to go all the same.
            raise guard_error

    async def _earlier_suspects(self) -> list[Suspect]:
        """Return the connections that have ended, and forget those that are permitted again."""
        await asyncio.to_thread(self._ended.renew, await self._guard.stopped_keys(), time.time())
        suspects = await _in_steps(self._losses.suspects(self._plan, list(self._ended)))
        self._ended = EndedFlows({suspect.flow: self._ended[suspect.flow] for suspect in suspects})
        return suspects

    async def _to_guard(self, earlier: list[Suspect]) -> list[Tracked]:
        """Return the ended connections, without those that a server may open again."""
        # TCP begins anew with a SYN, which the guard never stops. So it needs no ruling.
        streams = [each.flow for each in earlier if each.flow.original.protocol == socket.IPPROTO_TCP]
        others = [each for each in earlier if each.flow.original.protocol != socket.IPPROTO_TCP]
        rulings, _ = await self._judge(others, sets=set())
        return streams + [suspect.flow for suspect, ruling in rulings if not ruling.is_admitted]

    def _note_ended(self, ending: list[Tracked], entries: Iterable[flows.LiveEntry]) -> list[Tracked]:
        """Bring the record of ended connections up to date. Return those that the guard has yet to get."""
        self._ended.renew({key_of(entry.flow.original) for entry in entries}, time.time())
        self._ended.forget_silent(time.time())
        return self._ended.note(ending, time.time())

    def _waiting_fillers(self, fillers: set[Filler], read_sets: set[SetId]) -> set[Filler]:
        """Return the fillers whose rules are lifted, or have only just returned."""
        now = time.monotonic()
        lifted = {filler for filler in fillers if read_sets.isdisjoint(filler.sets)}
        self._lifted_at |= dict.fromkeys(lifted, now)
        is_worth_waiting = now - self._withdrawn_at < LONGEST_WAIT
        self._lifted_at = {
            filler: at for filler, at in self._lifted_at.items() if is_worth_waiting and now - at < 2 * PERIOD
        }
        self._have_rules_returned = not lifted.issuperset(self._lifted_at.keys() & fillers)
        return set(self._lifted_at)

    async def _entries(self) -> dict[Tracked, flows.LiveEntry]:
        """Return the live connections from or to the withdrawn addresses."""
        addresses = {*self._losses, *(flow.reply.source for flow in self._ended)}
        try:
            return await asyncio.to_thread(live_connections, addresses, self._plan.force.is_local)
        except DnsproxyError:
            if await self._sets.count_rules():
                raise
            return {}  # No rule uses the sets, so a kernel without conntrack is no fault.

    async def _judge(self, suspects: list[Suspect], sets: set[SetId]) -> Rulings:
        if not (suspects or sets):
            return [], set()
        from dnsproxy.daemon.ending import verdicts  # noqa: PLC0415 - it loads the evaluator

        return await asyncio.to_thread(verdicts.judge, suspects, sets)

    async def _store(self) -> None:
        if self._keeper is None:
            return
        values = {
            stored.FILLERS: stored.pack_fillers(self.withdrawals.fillers().values()),
            stored.WITHDRAWN: await asyncio.to_thread(stored.pack_withdrawn, self._losses, self._ended),
        }
        for key, value in values.items():
            if value != self._keeper.recall(key):
                await self._keeper.remember_with_batch(key, value)


async def _error_of(change: Awaitable[None]) -> DnsproxyError | None:
    try:
        await change
    except DnsproxyError as error:
        return error
    return None


async def _after(event: asyncio.Event, *, not_before: float) -> None:
    """Wait for an event, and then for things to settle."""
    await event.wait()
    await asyncio.sleep(max(SETTLE, not_before - time.monotonic()))


async def _in_steps(steps: Generator[None, None, _T]) -> _T:
    """Run a generator to its end, and let queries pass meanwhile."""
    pause_at = time.monotonic() + STEP
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return cast("_T", end.value)
        if time.monotonic() >= pause_at:
            await asyncio.sleep(0)
            pause_at = time.monotonic() + STEP
