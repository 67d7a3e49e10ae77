"""The event loop of the commands that go on running, and the threads beside it.

A call in a thread can hang: the lookup of a name at a dead server takes half a minute, and a file on a dead
network share never opens. So each call has a thread of its own, and the end of the program waits for none.
Calls that must be finished, such as a write to the state on disk, have executors of their own.
"""

from __future__ import annotations

import asyncio
import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

import structlog
import uvloop

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any

MOST: Final = 256  # threads at a time; each one that hangs keeps some 100 KB
RETRY: Final = 0.2  # seconds between two tries to start a thread that the system has refused

log = structlog.get_logger("dnsproxy")


class Threads(ThreadPoolExecutor):
    """Runs each call in a thread that the end of the program does not wait for."""

    def __init__(self) -> None:
        super().__init__(1)
        self._room = threading.BoundedSemaphore(MOST)
        self._lacks_threads = False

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
        try:
            threading.Thread(target=work, name="call", daemon=True).start()
        except RuntimeError:
            # Every caller copes with a slow call, but an error here would leave its work half done.
            if not self._lacks_threads:
                log.warning("cannot start a thread; retrying", hint="check the limits for tasks and memory")
            self._lacks_threads = True
            asyncio.get_running_loop().call_later(RETRY, self._start, work)
        else:
            self._lacks_threads = False

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Wait for nothing."""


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
