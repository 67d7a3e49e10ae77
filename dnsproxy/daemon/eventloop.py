"""The event loop of the commands that go on running, and the threads beside it.

A call in a thread can hang: the lookup of a name at a dead server takes half a minute, and a file on a dead
network share never opens. So no call waits for another one's thread, and the end of the program waits for
none. A few threads stay for later calls, because even an idle daemon looks at its files each second.
Calls that must be finished, such as a write to the state on disk, have executors of their own.
"""

from __future__ import annotations

import asyncio
import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final

import structlog
import uvloop

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any

MOST: Final = 256  # threads at a time; each one that hangs keeps some 100 KB
KEPT: Final = 4  # threads that wait for another call
RETRY: Final = 0.2  # seconds between two tries to start a thread that the system has refused

log = structlog.get_logger("dnsproxy")


class Threads(ThreadPoolExecutor):
    """Runs each call in a thread that the end of the program does not wait for."""

    def __init__(self) -> None:
        super().__init__(1)
        self._room = threading.BoundedSemaphore(MOST)
        self._lacks_threads = False
        self._waiting: list[SimpleQueue[Callable[[], None] | None]] = []  # the inbox of each idle thread
        self._kept = KEPT
        self._waiting_lock = threading.Lock()  # It guards the two above.

    def submit(self, call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future[Any]:  # noqa: ANN401 - as inherited
        """Start a call as soon as the system has a thread for it; RuntimeError if MOST others hang."""
        if not self._room.acquire(blocking=False):
            raise RuntimeError(
                f"{MOST} background calls are stuck: check for an unresponsive network share or name server"
            )
        done: Future[Any] = Future()

        def work() -> None:
            try:
                done.set_result(call(*arguments, **named))
            except BaseException as error:
                done.set_exception(error)
            finally:
                self._room.release()

        done.set_running_or_notify_cancel()
        self._start(work)
        return done

    def _start(self, work: Callable[[], None]) -> None:
        with self._waiting_lock:
            if self._waiting:
                self._waiting.pop().put(work)
                return
        inbox: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        inbox.put(work)
        try:
            threading.Thread(target=self._serve, args=[inbox], name="call", daemon=True).start()
        except RuntimeError:
            # Every caller copes with a slow call, but an error here would leave its work half done.
            if not self._lacks_threads:
                log.warning("cannot start a thread; retrying", hint="check the limits for tasks and memory")
            self._lacks_threads = True
            asyncio.get_running_loop().call_later(RETRY, self._start, work)
        else:
            self._lacks_threads = False

    def _serve(self, inbox: SimpleQueue[Callable[[], None] | None]) -> None:
        while work := inbox.get():
            work()
            del work  # Its arguments and its result may be large.
            with self._waiting_lock:
                if len(self._waiting) >= self._kept:
                    return
                self._waiting.append(inbox)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: ARG002 - as inherited
        """Let the idle threads end, and wait for nothing."""
        with self._waiting_lock:
            self._kept = 0
            while self._waiting:
                self._waiting.pop().put(None)


def run(work: Coroutine[Any, Any, int | None]) -> int:
    """Run a program to its end and return its exit code."""
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.get_loop().set_default_executor(Threads())
        return runner.run(work) or 0


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Choose uvloop, or stock asyncio with DNSPROXY_LOOP=asyncio, for comparison."""
    if os.environ.get("DNSPROXY_LOOP") == "asyncio":
        return asyncio.new_event_loop
    return uvloop.new_event_loop  # type: ignore[no-any-return]
