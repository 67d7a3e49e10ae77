"""The thread that enters the kernel, beside a busy event loop."""

import asyncio
import os
import time
from contextlib import closing

import pytest
import uvloop

from dnsproxy.nftables.sets import Worker

STEPS, STEP_SECONDS = 10_000, 0.0005


def make_system_calls():
    """Give up the interpreter's lock several times, as a transaction does."""
    for _ in range(6):
        os.getcwd()  # noqa: PTH109 - only the system call matters


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_write_does_not_wait_for_the_end_of_a_long_job_on_the_loop(run):
    async def long_job():
        """Work in short steps, as a rewrite of the whole state does."""
        for _ in range(STEPS):
            end = time.thread_time() + STEP_SECONDS
            while time.thread_time() < end:
                pass
            await asyncio.sleep(0)

    async def job_ends_first():
        with closing(Worker()) as worker:
            job = asyncio.create_task(long_job())
            for _ in range(10):
                await worker.run(make_system_calls)
            return job.done()

    assert not run(job_ends_first())
