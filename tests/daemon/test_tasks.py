"""A companion that breaks down starts again, and nobody else notices."""

from __future__ import annotations

import asyncio

import pytest
from structlog.testing import capture_logs

from dnsproxy.daemon.tasks import FIRST_PAUSE, LONGEST_PAUSE, SOUND, Companions

pytestmark = pytest.mark.virtual


class Faulty:
    """Work that fails a number of times at once, then lasts for `lasting` seconds each time it is called."""

    def __init__(self, faults, *, lasting=0.0):
        self.faults = faults
        self.lasting = lasting
        self.calls = []

    async def __call__(self):
        self.calls.append(asyncio.get_running_loop().time())
        if len(self.calls) <= self.faults:
            raise RuntimeError(f"number {len(self.calls)}")
        await asyncio.sleep(self.lasting)


async def test_pauses_grow_and_the_log_has_one_line_for_one_trouble():
    work, companions = Faulty(12), Companions()
    with capture_logs() as logged:
        async with companions:
            companions.start("warm-up", work)
            await asyncio.sleep(3600)
    pauses = [later - earlier for earlier, later in zip(work.calls, work.calls[1:], strict=False)]
    assert pauses == [min(FIRST_PAUSE * 2**times, LONGEST_PAUSE) for times in range(12)]
    assert [entry["log_level"] for entry in logged] == ["error", "info"]
    assert companions.faults == {}


async def test_a_fault_is_shown_until_the_task_has_run_soundly_for_a_while():
    async with Companions() as companions:
        companions.start("state", Faulty(1, lasting=10 * SOUND))
        await asyncio.sleep(FIRST_PAUSE + SOUND / 2)
        assert companions.faults == {"state": "RuntimeError: number 1"}
        await asyncio.sleep(SOUND)
        assert companions.faults == {}


async def test_a_task_that_breaks_down_again_later_is_reported_again():
    async def breaks_down_after_an_hour():
        await asyncio.sleep(3600)
        raise OSError("gone")

    with capture_logs() as logged:
        async with Companions() as companions:
            companions.start("addresses", breaks_down_after_an_hour)
            await asyncio.sleep(2 * 3600 + SOUND / 2)
    assert [entry["log_level"] for entry in logged] == ["error", "info", "error"]


async def test_a_task_that_is_started_again_by_hand_replaces_the_former_one():
    works = [Faulty(0, lasting=3600) for _ in range(2)]
    async with Companions() as companions:
        for work in works:
            companions.start("administration", work)
            await asyncio.sleep(1)
        names = [task.get_name() for task in asyncio.all_tasks()]
        assert names.count("administration") == 1
    assert [len(work.calls) for work in works] == [1, 1]


async def test_a_task_that_is_stopped_has_ended_and_leaves_no_fault():
    ended = []

    async def work():
        try:
            await asyncio.sleep(3600)
        finally:
            ended.append(True)

    async with Companions() as companions:
        companions.start("reports", work)
        companions.start("faulty", Faulty(1, lasting=3600))
        await asyncio.sleep(FIRST_PAUSE / 2)
        for name in ("reports", "faulty", "unknown"):
            await companions.stop(name)
        assert (ended, companions.faults) == ([True], {})


@pytest.mark.parametrize("ending", ["stopped", "replaced", "left"])
async def test_a_task_that_fails_while_it_is_cancelled_does_not_start_again(ending):
    calls = []

    async def fails_to_clean_up():
        calls.append(True)
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            raise OSError("cannot close") from None

    async with Companions() as companions:
        companions.start("reports", fails_to_clean_up)
        await asyncio.sleep(1)
        if ending == "stopped":
            await companions.stop("reports")
        elif ending == "replaced":
            companions.start("reports", Faulty(0))
    assert (calls, companions.faults) == ([True], {})
