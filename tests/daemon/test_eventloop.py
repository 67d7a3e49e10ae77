"""Calls that hang delay neither others nor the end of the program."""

from __future__ import annotations

import asyncio
import threading
import weakref
from unittest.mock import Mock

import pytest
from helpers.patience import PATIENCE, wait_for
from structlog.testing import capture_logs

from dnsproxy.daemon import eventloop


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_a_program_ends_while_calls_hang_and_other_calls_are_made(monkeypatch, loop):
    monkeypatch.setenv("DNSPROXY_LOOP", loop)
    released = threading.Event()

    async def program():
        hanging = [asyncio.ensure_future(asyncio.to_thread(released.wait)) for _ in range(40)]
        assert await asyncio.to_thread(lambda: 7) == 7
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(lambda: 1 / 0)
        for each in hanging:
            each.cancel()
        return 3

    try:
        assert eventloop.run(program()) == 3
        assert not released.is_set()
    finally:
        released.set()


def test_calls_that_hang_are_limited():
    threads, released = eventloop.Threads(), threading.Event()
    try:
        calls = [threads.submit(released.wait) for _ in range(eventloop.MOST)]
        with pytest.raises(RuntimeError, match="unresponsive network share"):
            threads.submit(int)
    finally:
        released.set()
    assert all(call.result() for call in calls)


def test_calls_wait_while_the_system_has_no_thread_left(monkeypatch):
    async def program():
        loop = asyncio.get_running_loop()
        with monkeypatch.context() as exhausted, capture_logs() as logged:
            exhausted.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no new thread")))
            calls = [loop.run_in_executor(None, int, number) for number in range(eventloop.MOST)]
        assert len(logged) == 1
        assert await asyncio.gather(*calls) == list(range(eventloop.MOST))
        return await asyncio.to_thread(int, 3)

    assert eventloop.run(program()) == 3


def test_calls_that_follow_each_other_share_a_few_threads_which_end_with_the_program():
    async def program():
        for _ in range(100):
            used.add(await asyncio.to_thread(threading.current_thread))

    used = set()
    eventloop.run(program())
    assert len(used) <= 2 * eventloop.KEPT
    for thread in used:
        thread.join(PATIENCE)
        assert not thread.is_alive()


def test_a_waiting_thread_keeps_no_result_alive():
    class Large:
        pass

    threads = eventloop.Threads()
    result = weakref.ref(threads.submit(Large).result())
    wait_for(lambda: result() is None, "the end of the result")
    threads.shutdown()
