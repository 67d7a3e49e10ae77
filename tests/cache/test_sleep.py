"""Zombies sleep until their time, however often they were woken and put to sleep before."""

import sys
from math import inf

from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.cache.passes import Zombie
from dnsproxy.cache.sleep import SLOT, SleepSchedule

TIMES = [0.0, 1.0, SLOT - 0.5, SLOT, SLOT + 1.0, 5.0 * SLOT]
steps = st.tuples(st.integers(0, 5), st.sampled_from(["wake", "remove", inf, *TIMES]))


@given(st.lists(steps, max_size=60))
def test_exactly_those_are_due_whose_last_sleep_has_ended(history):
    schedule, zombies, last_step = SleepSchedule(), [Zombie(bytes([number])) for number in range(6)], {}
    for number, step in history:
        zombie = zombies[number]
        last_step[zombie] = step
        if step == "wake":
            schedule.wake(zombie)
        elif step == "remove":
            schedule.remove(zombie)
        else:
            schedule.sleep(zombie, step)
        assert set(schedule.awake) == {each for each, last in last_step.items() if last == "wake"}
        for now in TIMES:
            expected = {each for each, last in last_step.items() if last in TIMES and last <= now}
            assert set(schedule.due(now)) == expected


def test_a_zombie_that_is_woken_again_and_again_does_not_pile_up():
    schedule, quiet, busy = SleepSchedule(), Zombie(b"1"), Zombie(b"2")
    references = sys.getrefcount(busy)
    schedule.sleep(quiet, 10.0)
    for _ in range(1_000):
        schedule.sleep(busy, 20.0)
        schedule.wake(busy)
    schedule.remove(busy)
    assert sys.getrefcount(busy) <= references + 1
    assert list(schedule.due(30.0)) == [quiet]
