"""The thread that writes to the kernel, beside a busy event loop."""

import asyncio
import os
import threading
import time
from contextlib import closing

import pytest

from dnsproxy.nftables import worker
from dnsproxy.nftables.worker import UrgentWorker

STEPS, STEP_SECONDS = 10_000, 0.0005


def make_system_calls():
    """Release the GIL several times, as a transaction does."""
    for _ in range(6):
        os.getcwd()  # noqa: PTH109 - only the system call matters


@pytest.mark.loops
async def test_a_write_does_not_wait_for_the_end_of_a_long_job_on_the_loop():
    async def long_job():
        """Work in short steps, as a rewrite of the whole state does."""
        for _ in range(STEPS):
            end = time.thread_time() + STEP_SECONDS
            while time.thread_time() < end:
                pass
            await asyncio.sleep(0)

    job = asyncio.create_task(long_job())
    with closing(UrgentWorker()) as writer:
        for _ in range(10):
            await writer.run(make_system_calls)
    assert not job.done()
    job.cancel()


async def test_the_loop_pauses_only_while_somebody_waits(monkeypatch):
    async def pauses_in_ten_turns():
        pauses.clear()
        for _ in range(10):
            await asyncio.sleep(0)
        return len(pauses)

    pauses, kernel_answers = [], threading.Event()
    monkeypatch.setattr(worker, "_TURN", 0)
    monkeypatch.setattr(worker.time, "sleep", pauses.append)
    with closing(UrgentWorker()) as writer:
        first, second = (asyncio.create_task(writer.run(kernel_answers.wait, 30)) for _ in range(2))
        assert await pauses_in_ten_turns() > 0
        first.cancel()
        assert await pauses_in_ten_turns() > 5
        kernel_answers.set()
        await second
        assert await pauses_in_ten_turns() == 0
