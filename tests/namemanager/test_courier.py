"""The writes for waiting answers, and how they share the time with long jobs."""

import asyncio

import pytest
from helpers.engine.core import Sent
from helpers.engine.fakes import FakeHold, FakeSets

from dnsproxy.errors import Cause, KernelError, SetError
from dnsproxy.namemanager.applied import Kernel
from dnsproxy.namemanager.courier import HOLDS, Courier, OutdatedError
from dnsproxy.namemanager.elements import Element, SetSpec
from dnsproxy.namemanager.governor import Governor
from dnsproxy.namemanager.opened import Opened
from dnsproxy.namemanager.waiting import Waiting
from dnsproxy.namemanager.writer import SetWriter

pytestmark = pytest.mark.virtual

GOOD = SetSpec("inet", "dnsproxy", "good4", 4, ports=False, ours=True)
BAD = GOOD._replace(name="bad4")


class World:
    """A courier. This object is also the plan, as far as waiting answers need one."""

    def __init__(self):
        self.kernel, self.places, self.edition = Kernel(Opened()), {}, 1
        self.switching = set()
        self.kernel.require([GOOD, BAD])
        self.sets, self.sent, self.waiting = FakeSets(), Sent(), Waiting(self)
        self.writer = SetWriter(self.sets, self.kernel)
        self.courier = Courier(self.waiting, self.writer, Governor(None), self.kernel, lambda: 0.0)

    def keep(self, number, spec=GOOD):
        element = Element(spec, number.to_bytes(4), "a.test.")
        hold = FakeHold((element,), self.sent, number, 0.0, 10.0, "default/ci")
        self.waiting.keep(b"answer", hold, 0.0)
        self.courier.wake.set()
        return hold

    async def replies_at_each_turn(self, work):
        """Return the numbers of replies that another task sees while some work runs."""
        task, seen = asyncio.ensure_future(work), set()
        while not task.done():
            seen.add(len(self.sent))
            await asyncio.sleep(0)
        return seen


async def test_a_set_that_has_failed_is_written_after_the_other_answers_have_left():
    world = World()
    world.writer.failing[BAD] = "it was full"
    world.keep(1, BAD)
    world.keep(2)
    attempts = []
    world.sets.trouble = lambda deletes, adds: attempts.append(([add.spec for add in adds], len(world.sent)))
    await world.courier.write()
    assert attempts == [([GOOD], 0), ([BAD], 1)]
    assert world.sent == [(b"answer", 2), (b"answer", 1)]
    assert {spec for spec, _ in world.courier.written} == {GOOD, BAD}


async def test_elements_that_a_full_set_refuses_do_not_pile_up_for_the_next_collection():
    world = World()
    world.sets.sizes[BAD] = 0
    world.keep(1, BAD)
    await world.courier.write()
    assert (world.sent, world.courier.written) == ([(b"refusal", 1)], {})


async def test_an_answer_for_a_set_that_has_failed_its_check_is_refused_at_once():
    world = World()
    world.kernel.failed(BAD)
    world.keep(1, BAD)
    await world.courier.write()
    assert world.sent == [(b"refusal", 1)]


async def test_a_set_that_waits_for_its_chain_gets_no_element_and_no_retries():
    world = World()
    world.kernel.pending.add(BAD)
    world.keep(1, BAD)
    world.keep(2)
    await world.courier.write()
    assert world.sent == [(b"answer", 2)]
    assert (world.sets.kernel.get(BAD), world.waiting.queued, len(world.waiting)) == (None, 0, 1)


async def test_an_answer_gets_another_write_if_another_program_has_interfered():
    world = World()
    world.keep(1)
    world.sets.late_trouble = world.kernel.doubt
    await world.courier.write()
    assert world.sent == []
    world.sets.late_trouble = lambda: None
    await world.courier.write()
    assert world.sent == [(b"answer", 1)]


@pytest.mark.parametrize("work", ["write", "judge_all"])
async def test_many_answers_end_in_steps(work):
    world = World()
    for number in range(3 * HOLDS + 1):
        world.keep(number).judge = lambda: b"denial"
    world.edition += 1
    seen = await world.replies_at_each_turn(getattr(world.courier, work)())
    assert seen - {len(world.sent)} == {0, HOLDS, 2 * HOLDS, 3 * HOLDS}


async def test_answers_leave_between_the_steps_of_a_job():
    world = World()

    def job():
        world.keep(1)
        yield
        return list(world.sent)

    assert await world.courier.stepwise(job()) == [(b"answer", 1)]


async def test_other_tasks_run_between_the_steps_of_a_job():
    world = World()

    def job():
        for number in range(3):
            world.sent.append(number)
            yield

    assert await world.replies_at_each_turn(world.courier.stepwise(job())) >= {1, 2}


async def test_a_job_ends_when_another_instance_takes_the_chains():
    world = World()
    await world.courier.governor.hand_over()
    with pytest.raises(OutdatedError):
        await world.courier.breathe()


@pytest.mark.parametrize("error", [KernelError("no reply"), SetError(Cause.TABLE_MISSING, "no table")])
async def test_a_failed_write_does_not_end_the_long_call_beside_it(error):
    world = World()
    world.sets.trouble = lambda deletes, adds: error
    world.keep(1)
    assert await world.courier.while_answers_pass(asyncio.sleep(1, "loaded")) == "loaded"
    assert world.waiting.queued == 1


async def test_a_long_call_ends_with_its_caller():
    world, finished = World(), []

    async def call():
        await asyncio.sleep(2)
        finished.append(True)

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(world.courier.while_answers_pass(call()), 1)
    await asyncio.sleep(5)
    assert finished == []
