"""Writes the elements that answers wait for, also between the steps of a long job.

*Group commit.* Answers that have to wait gather while a transaction is on its way, and the next transaction
takes the elements of all of them. So its size follows the load, without a timer. No answer has a task of its
own, and a client that gives up takes no write with it. After the write each answer is looked at: it leaves if
all its elements count, else it gets another turn. An element is written even if its name has left the cache
meanwhile, so the next collection looks at all that was `written`.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final, TypeVar

from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import (
        Callable,
        Coroutine,
        Generator,
        Sequence,
    )

    from dnsproxy.firewall.elements import SetSpec
    from dnsproxy.namemanager.applied import Kernel
    from dnsproxy.namemanager.governor import Governor
    from dnsproxy.namemanager.waiting import Hold, Waiting
    from dnsproxy.namemanager.writer import SetWriter

    T = TypeVar("T")

TRANSACTION: Final = 1000  # elements in one transaction, 4 ms in the kernel
HOLDS: Final = 100  # answers that end or are judged in one step, one to two milliseconds


class OutdatedError(Exception):
    """Another instance keeps the firewall now, so a job has ended early."""


class Courier:
    """Takes the elements of waiting answers to the kernel. Only the manager's task calls it."""

    def __init__(
        self,
        waiting: Waiting,
        writer: SetWriter,
        governor: Governor,
        kernel: Kernel,
        clock: Callable[[], float],
    ) -> None:
        self.wake = asyncio.Event()  # set when there may be work for that task
        self.waiting = waiting
        self.writer = writer
        self.governor = governor
        self.written: dict[tuple[SetSpec, bytes], None] = {}
        self._kernel = kernel
        self._clock = clock

    async def judge_all(self) -> None:
        """Judge all waiting answers by the rules in force."""
        for at, hold in enumerate(self.waiting, 1):
            self.waiting.judge(hold, self._clock())
            if at % HOLDS == 0:
                await asyncio.sleep(0)

    async def write(self) -> None:
        """Write one transaction of the elements that answers wait for, and let the answers go.

        Sets that were failing before are written last, so that no other answer waits for them.
        """
        elements, left = self.waiting.take(TRANSACTION)
        if pending := self._kernel.pending:
            # These answers wait without a turn until their chain is in force.
            elements = [element for element in elements if element.spec not in pending]
            left = [hold for hold in left if not any(element.spec in pending for element in hold.elements)]
        failing = self.writer.failing
        late = [element for element in elements if element.spec in failing] if failing else []
        early = [element for element in elements if element.spec not in failing] if late else elements
        try:
            for adds in (early, late):
                if adds:
                    await self.writer.write((), adds)
                    for spec, key, _ in adds:
                        if spec not in failing or self._kernel.name_of(spec, key) is not None:
                            self.written[spec, key] = None
                left = await self._settle(left)
        except BaseException:
            self.waiting.put_back(left)
            raise
        closed = self.writer.failing.keys() | self._kernel.unfit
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

    async def breathe(self) -> None:
        """Between two steps of a job, let the loop turn and answers pass."""
        await asyncio.sleep(0)
        if self.waiting.queued:
            await self.write()
        if self.governor.paused:
            raise OutdatedError

    async def while_answers_pass(self, call: Coroutine[Any, Any, T]) -> T:
        """Wait for a long call, and write the elements of answers that come meanwhile."""
        running = asyncio.get_running_loop().create_task(call)
        running.add_done_callback(lambda _: self.wake.set())
        try:
            while not running.done():
                if self.waiting.queued:
                    await self.write()
                    await asyncio.sleep(0)
                else:
                    await self.wake.wait()
                    self.wake.clear()
            return running.result()
        except (DnsproxyError, OSError):
            return await running  # it may mend what made the write fail, and the answers get another turn
        finally:
            running.cancel()

    async def stepwise(self, steps: Generator[None, None, T]) -> T:
        """Work in steps, breathing between them; return their result. A failure abandons them."""
        with closing(steps):
            while True:
                try:
                    next(steps)
                except StopIteration as end:
                    result: T = end.value
                    return result
                await self.breathe()
