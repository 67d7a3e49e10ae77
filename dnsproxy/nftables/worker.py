"""The threads that enter the kernel for the event loop."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final, TypeVar, cast

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")

_TURN: Final = 0.005  # seconds for which a busy loop may keep the GIL from an urgent call
_PAUSE: Final = 0.0001  # seconds in which a waiting thread wakes up and takes the GIL


class Worker:
    """One thread that does one call after another. The way there and back costs half of an executor's."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="nft", daemon=True)
        self._thread.start()
        self.cpu_clock = time.pthread_getcpuclockid(cast("int", self._thread.ident))

    async def run(self, job: Callable[..., _T], *arguments: object) -> _T:
        """Do a call and return its result. If the caller is cancelled, the call is done all the same."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[_T] = loop.create_future()

        def end(result: _T | None, error: BaseException | None) -> None:
            if done.cancelled():
                return
            if error is None:
                done.set_result(cast("_T", result))
            else:
                done.set_exception(error)

        def call() -> None:
            try:
                result, error = job(*arguments), None
            except BaseException as raised:
                result, error = None, raised
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(end, result, error)

        self._calls.put(call)
        return await done

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()

    def close(self) -> None:
        """End the thread after the calls that were made."""
        self._calls.put(None)
        self._thread.join()


class UrgentWorker(Worker):
    """A worker for which answers wait, so a busy event loop gives way to it.

    A loop that does a long job in short steps releases the GIL between them, but takes it back before another
    thread has woken up. Python never forces a switch then, so a call would wait until the whole job is over.
    """

    def __init__(self) -> None:
        super().__init__()
        self._callers = 0
        self._next_pause: asyncio.TimerHandle  # It is scheduled while there are callers.

    async def run(self, job: Callable[..., _T], *arguments: object) -> _T:
        """Do a call and return its result. The loop pauses now and then until the call has ended."""
        if not self._callers:
            self._schedule_pause()
        self._callers += 1
        try:
            return await super().run(job, *arguments)
        finally:
            self._callers -= 1
            if not self._callers:
                self._next_pause.cancel()

    def _schedule_pause(self) -> None:
        self._next_pause = asyncio.get_running_loop().call_later(_TURN, self._pause)

    def _pause(self) -> None:
        time.sleep(_PAUSE)
        self._schedule_pause()
