"""Writes the elements that answers wait for, also between the steps of a long job.

*Group commit.* Answers that have to wait gather while a transaction is on its way, and the next transaction
takes the elements of all of them. So its size follows the load, without a timer. No answer has a task of its
own, so a client that gives up cancels no write. After the write, an answer is sent if the kernel has all its
elements. Otherwise it returns to the queue.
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
        Iterator,
        Sequence,
    )

    from dnsproxy.namemanager.applied import Kernel
    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.namemanager.governor import Governor
    from dnsproxy.namemanager.waiting import Hold, Waiting
    from dnsproxy.namemanager.writer import SetWriter

    T = TypeVar("T")

TRANSACTION: Final = 1000  # elements in one transaction, which takes 4 ms in the kernel
HOLDS: Final = 100  # answers that end or are judged in one step, which takes one to two milliseconds


def pieces(items: list[T]) -> Iterator[list[T]]:
    """Divide elements into transactions, since each element takes kilobytes of kernel memory in one."""
    return (items[start : start + TRANSACTION] for start in range(0, len(items), TRANSACTION))


class OutdatedError(Exception):
    """A job has ended early, because another instance of the daemon has taken over the chains."""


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
        # The elements written since the last collection, which checks whether a name still needs them.
        self.written: dict[tuple[SetSpec, bytes], None] = {}
        self._kernel = kernel  # our record of the sets and their elements
        self._clock = clock

    async def judge_all(self) -> None:
        """Judge all waiting answers by the current rules, in steps."""
        for count, hold in enumerate(self.waiting, 1):
            self.waiting.judge(hold, self._clock())
            if count % HOLDS == 0:
                await asyncio.sleep(0)

    async def write(self) -> None:
        """Write one transaction of the elements that answers wait for, and send the answers."""
        elements, holds = self.waiting.take(TRANSACTION)
        pending = self._kernel.pending
        if pending:
            # These sets wait for a new chain. Their answers stay out of the queue until the reconciler has
            # loaded that chain, and puts them back.
            elements = [element for element in elements if element.spec not in pending]
            holds = [hold for hold in holds if not any(element.spec in pending for element in hold.elements)]

        # Sets that have failed before get a second transaction, so that they delay no other answer.
        failing = self.writer.failing
        first, second = elements, []
        if failing:
            first = [element for element in elements if element.spec not in failing]
            second = [element for element in elements if element.spec in failing]
        try:
            for adds in (first, second):
                if adds:
                    await self.writer.write((), adds)
                    for spec, key, _ in adds:
                        # A failing set may not have taken the element, and then there is nothing to collect.
                        if spec not in failing or self._kernel.name_of(spec, key) is not None:
                            self.written[spec, key] = None
                holds = await self._send_complete(holds)
        except BaseException:
            self.waiting.put_back(holds)
            raise

        if holds:
            # If a set has refused a write or failed its check, its answers need not wait for their deadline.
            unusable = self.writer.failing.keys() | self._kernel.unfit
            if unusable:
                self.waiting.refuse_for(holds, unusable, self._clock())
            self.waiting.put_back(holds)

    async def _send_complete(self, holds: Sequence[Hold]) -> list[Hold]:
        """Send the answers that have all their elements, in steps. Return the other answers."""
        incomplete: list[Hold] = []
        for start in range(0, len(holds), HOLDS):
            if start > 0:
                await asyncio.sleep(0)
            incomplete += self.waiting.settle(holds[start : start + HOLDS], self._clock())
        return incomplete

    async def breathe(self) -> None:
        """Between two steps of a job, let other tasks run, and write the elements of waiting answers."""
        await asyncio.sleep(0)
        if self.waiting.queued:
            await self.write()
        if self.governor.sharing.is_handed_over:
            raise OutdatedError

    async def while_answers_pass(self, call: Coroutine[Any, Any, T]) -> T:
        """Wait for a long call, and write the elements of answers that come meanwhile."""
        task = asyncio.get_running_loop().create_task(call)
        task.add_done_callback(lambda _: self.wake.set())
        try:
            while not task.done():
                if self.waiting.queued:
                    await self.write()
                    await asyncio.sleep(0)  # Let the call make progress even if the write did not suspend.
                else:
                    await self.wake.wait()
                    self.wake.clear()
            return task.result()
        except (DnsproxyError, OSError):
            # If a write has failed, its answers are back in the queue, and the call may remove the cause. If
            # the call itself has failed, this raises its error again.
            return await task
        finally:
            task.cancel()

    async def stepwise(self, steps: Generator[None, None, T]) -> T:
        """Run a generator, with `breathe` between its steps, and return its result. An error closes it."""
        with closing(steps):
            while True:
                try:
                    next(steps)
                except StopIteration as end:
                    result: T = end.value
                    return result
                await self.breathe()
