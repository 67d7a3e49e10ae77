"""Answers that wait: turns, bounds, deadlines and ends, all of it without a loop."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from helpers.engine.core import Sent
from helpers.engine.fakes import FakeHold
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.namemanager.applied import Kernel
from dnsproxy.namemanager.elements import Element, SetSpec
from dnsproxy.namemanager.opened import Opened
from dnsproxy.namemanager.waiting import LOOKS, MOVE_WAIT, Waiting
from dnsproxy.namemanager.worklist import Worklist

SPEC = SetSpec("inet", "dnsproxy", "one", 4, ports=False, ours=True)
OTHER = SPEC._replace(name="other")


def element(number, spec=SPEC):
    return Element(spec, number.to_bytes(4, "big"), "a.test.")


class World:
    """Answers that wait for elements, given by number, and a kernel that acknowledges them."""

    def __init__(self, **settings):
        self.kernel = Kernel(Opened())
        self.kernel.require([SPEC, OTHER])
        self.plan = SimpleNamespace(
            kernel=self.kernel,
            places={},
            edition=1,
            worklist=Worklist(),
            under_way=Worklist(),
            switching=set(),
        )
        self.waiting = Waiting(self.plan, **settings)
        self.sent, self.ends = Sent(), {}

    def keep(self, owner, *numbers, now=0.0, judge=None):
        """Let an answer wait for ten seconds; return it. Its wire tells its first element."""
        first = str(numbers[0]) if numbers else "none"
        elements = tuple(map(element, numbers))
        hold = FakeHold(elements, self.sent, owner, now, now + 10.0, owner)
        hold.refusal = f"no {first}".encode
        hold.judge = judge or hold.judge
        hold.done = lambda wire, cause, held: self.ends.setdefault(hold, (wire, cause, held))
        self.waiting.keep(first.encode(), hold, now)
        return hold

    def take(self, size):
        """Take a transaction; return its numbers and the answers that are whole with it."""
        elements, whole = self.waiting.take(size)
        return [int.from_bytes(each.key, "big") for each in elements], whole

    def apply(self, *numbers):
        self.kernel.acknowledged((), list(map(element, numbers)))

    def causes(self):
        return [cause for _, cause, _ in self.ends.values()]


# Turns


def test_answers_of_one_endpoint_are_taken_in_their_order():
    world = World()
    first, second = world.keep("a", 1, 2), world.keep("a", 3)
    assert world.take(10) == ([1, 2, 3], [first, second])
    assert world.take(10) == ([], [])
    assert len(world.waiting) == 2


def test_an_answer_larger_than_a_transaction_is_taken_in_pieces():
    world = World()
    large = world.keep("a", *range(25))
    assert [world.take(10) for _ in range(3)] == [
        (list(range(10)), []),
        (list(range(10, 20)), []),
        (list(range(20, 25)), [large]),
    ]


def test_an_element_that_two_answers_open_is_taken_once():
    world = World()
    world.keep("a", 1, 2)
    world.keep("b", 2, 3)
    taken, whole = world.take(10)
    assert sorted(taken) == [1, 2, 3]
    assert len(whole) == 2


def test_every_endpoint_has_an_equal_share_and_the_rest_goes_to_the_one_with_more():
    world = World()
    world.keep("loud", *range(100))
    world.keep("loud", *range(100, 200))
    quiet = [world.keep(f"q{number}", 1000 + number) for number in range(3)]
    taken, whole = world.take(20)
    assert len(taken) == 20
    assert set(taken) >= {1000, 1001, 1002}
    assert whole == quiet


def test_with_more_endpoints_than_places_the_turns_go_round():
    world = World()
    for number in range(25):
        world.keep(f"o{number}", number)
        world.keep(f"o{number}", 100 + number)
    seen = [number for _ in range(3) for number in world.take(10)[0] if number < 100]
    assert seen == list(range(25))


def test_one_transaction_looks_at_a_bounded_number_of_elements():
    world = World()
    world.apply(*range(1000))
    world.keep("a", *range(1000))
    world.keep("b", 2000)
    looked, lacking = [], world.kernel.lacking
    world.kernel.lacking = lambda elements: looked.extend(elements) or lacking(elements)
    assert world.take(10)[0] == [2000]
    assert len(looked) <= 2 * LOOKS * 10


def test_an_answer_that_ended_before_its_turn_is_written_all_the_same():
    world = World()
    one = world.keep("a", 1)
    world.waiting.expire(10.0, 100)
    assert len(world.waiting) == 0
    assert world.take(10) == ([1], [])
    world.waiting.put_back([one])
    assert world.take(10) == ([], [])


def test_an_answer_with_another_turn_is_taken_from_its_beginning():
    world = World()
    one = world.keep("a", 1, 2)
    assert world.take(10) == ([1, 2], [one])
    world.waiting.put_back([one, one])
    assert world.waiting.queued == 2
    assert world.take(10) == ([1, 2], [one])


def test_a_transaction_has_no_more_elements_than_asked_and_equal_shares_of_the_rest():
    world = World()
    world.keep("quiet", 1000)
    for owner, first in (("a", 0), ("b", 100)):
        for number in range(first, first + 20):
            world.keep(owner, number)
    assert sorted(world.take(9)[0]) == [0, 1, 2, 3, 100, 101, 102, 103, 1000]
    assert len(world.take(9)[0]) == 9


@pytest.mark.parametrize("size", [10, 2], ids=["all at once", "in turns"])
@pytest.mark.parametrize(
    ("events", "is_written"),
    [("end", True), ("reload", True), ("end reload", False), ("reload judge end", True)],
)
def test_an_answer_that_has_ended_is_not_written_under_other_rules(events, is_written, size):
    world = World()
    world.plan.places["a"] = object()
    one = world.keep("a", 1, 2, 3)
    for event in events.split():
        if event == "end":
            world.waiting.expire(10.0, 100)
        elif event == "reload":
            world.plan.places["a"], world.plan.edition = object(), 2
        else:
            world.waiting.judge(one, 1.0)
    assert world.take(size)[0] + world.take(size)[0] == ([1, 2, 3] if is_written else [])


# Ends


def test_an_answer_leaves_when_all_its_elements_count():
    world = World()
    one = world.keep("a", 1, 2)
    world.apply(1)
    assert world.waiting.settle([one], 3.0) == [one]
    world.apply(2)
    assert world.waiting.settle([one], 4.0) == []
    assert world.sent == [(b"1", "a")]
    assert world.ends == {one: (b"1", "", 4.0)}
    assert (world.waiting.kept, world.waiting.released, world.waiting.seconds.sum) == (1, 1, 4.0)


@pytest.mark.parametrize(("release", "wire"), [(False, b"no 1"), (True, b"1")])
def test_an_answer_ends_at_its_deadline_and_not_before(release, wire):
    world = World(release=release)
    world.keep("a", 1, now=0.0)
    world.keep("a", 2, now=1.0)
    assert world.waiting.deadline == 10.0
    world.waiting.expire(9.9, 100)
    assert world.sent == []
    world.waiting.expire(10.0, 100)
    assert world.sent == [(wire, "a")]
    assert (world.causes(), world.waiting.timeouts) == (["hold timeout"], 1)
    assert world.waiting.deadline == 11.0


def test_no_more_answers_end_at_once_than_asked():
    world = World()
    for number in range(5):
        world.keep("a", number)
    world.waiting.expire(20.0, 3)
    assert len(world.waiting) == 2
    world.waiting.expire(20.0, 3)
    assert world.waiting.deadline is None


def test_only_answers_that_miss_an_element_of_a_failing_set_are_refused():
    world = World()
    one, two = world.keep("a", 1), world.keep("a", 2)
    two.elements = (element(2, OTHER),)
    world.waiting.refuse_for([one, two], {OTHER}, 1.0)
    assert world.ends == {two: (b"no 2", "set refused", 1.0)}
    assert world.waiting.refused == 1


def test_one_failing_set_is_enough_to_refuse_an_answer_and_it_ends_only_once():
    world = World()
    one = world.keep("a", 1, 2, now=3.0, judge=lambda: b"denial")
    one.elements = (element(1), element(2, OTHER))
    for _ in range(2):
        world.waiting.refuse_for([one], {OTHER}, 4.0)
    world.plan.edition += 1
    world.waiting.judge(one, 5.0)
    assert (world.sent, world.ends[one]) == ([(b"no 1", "a")], (b"no 1", "set refused", 1.0))


# New rules


def test_each_answer_is_judged_once_for_a_change_of_the_rules_and_counted():
    world, results = World(), [b"denial", (), (element(3),)]
    holds = [world.keep("a", number, judge=results.pop) for number in range(3)]
    world.plan.edition += 1
    for _ in range(2):
        assert world.waiting.settle(holds, 1.0) == holds[:1]
    assert (world.waiting.released, world.waiting.refused) == (1, 1)


def test_an_answer_that_new_rules_deny_gets_the_denial():
    world = World()
    one = world.keep("a", 1, judge=lambda: b"denial")
    world.waiting.judge(one, 1.0)
    assert world.sent == []  # the rules have not changed
    world.plan.edition += 1
    world.waiting.judge(one, 1.0)
    assert world.ends == {one: (b"denial", "policy", 1.0)}


def test_an_answer_that_opens_other_elements_now_waits_for_those():
    world = World()
    one = world.keep("a", *range(4), judge=lambda: tuple(map(element, (7, 8, 9))))
    world.take(2)
    world.plan.edition += 1
    world.waiting.judge(one, 1.0)
    assert world.waiting.queued == 3
    assert world.take(10) == ([7, 8, 9], [one])


def test_an_answer_is_judged_before_it_is_released():
    world = World()
    one = world.keep("a", 1, judge=lambda: b"denial")
    world.apply(1)
    world.plan.edition += 1
    assert world.waiting.settle([one], 1.0) == []
    assert world.causes() == ["policy"]


def test_an_answer_that_opens_nothing_new_by_other_rules_leaves_before_anything_can_be_lost():
    world = World()
    one = world.keep("a", 1, judge=lambda: ())
    world.apply(1)
    world.plan.edition += 1
    world.waiting.judge(one, 1.0)
    assert world.ends == {one: (b"1", "", 1.0)}
    assert world.take(10) == ([], [])


def test_an_answer_whose_set_is_required_no_more_is_refused():
    world = World()
    one = world.keep("a", 1)
    world.plan.edition += 1
    world.kernel.require([OTHER])
    world.waiting.judge(one, 1.0)
    assert world.causes() == ["set refused"]


# Bounds


def test_without_room_the_endpoint_with_most_elements_gives_up_its_newest_answer():
    world = World(queued=10)
    old, new = world.keep("loud", 1, 2, 3, 4), world.keep("loud", 5, 6, 7, 8)
    quiet = world.keep("quiet", 20, 21, 22)
    assert list(world.ends) == [new]
    assert list(world.waiting) == [old, quiet]
    more = world.keep("loud", 9, 10, 11, 12)
    assert list(world.ends) == [new, more]
    assert world.causes() == ["hold limit"] * 2
    assert (world.waiting.queued, world.waiting.refused) == (7, 2)


def test_the_number_of_answers_is_bounded_too():
    world = World(answers=3)
    loud = [world.keep("loud", 1) for _ in range(4)]
    assert list(world.ends) == [loud[3]]
    world.keep("quiet", 2)
    assert list(world.ends) == [loud[3], loud[2]]
    assert len(world.waiting) == 3


@pytest.mark.parametrize("more", [1, 30])
def test_an_answer_that_is_larger_than_the_bound_drives_no_other_out(more):
    world = World(queued=10)
    other = world.keep("other", 1, 2, 3)
    large = world.keep("large", *range(100, 110 + more))
    assert list(world.ends) == [large]
    assert list(world.waiting) == [other]


@pytest.mark.parametrize("is_taken", [False, True])
def test_answers_that_have_ended_take_room_until_they_are_written_or_dropped(is_taken):
    world = World(answers=2)
    world.keep("loud", 1, 2)
    world.keep("loud", 3, 4)
    world.waiting.expire(10.0, 100)
    if is_taken:
        world.take(10)
    quiet = world.keep("quiet", 5, now=10.0)
    assert world.take(10) == ([5] if is_taken else [1, 2, 5], [quiet])
    assert world.waiting.refused == 0


def test_a_new_answer_is_refused_if_new_rules_have_made_the_others_exceed_the_bound():
    world = World(queued=10)
    grown = world.keep("a", 1, judge=lambda: tuple(map(element, range(11))))
    world.take(10)
    world.plan.edition += 1
    world.waiting.judge(grown, 1.0)
    new = world.keep("b", 20)
    assert world.ends == {new: (b"no 20", "hold limit", 0.0)}
    assert list(world.waiting) == [grown]


STEPS = st.one_of(
    st.tuples(st.just("keep"), st.sampled_from("abc"), st.lists(st.integers(0, 9), max_size=6)),
    st.tuples(st.just("take"), st.integers(1, 5)),
    st.tuples(st.just("refuse"), st.integers(0, 20)),
    st.tuples(st.just("put_back")),
    st.tuples(st.just("judge"), st.integers(0, 20), st.lists(st.integers(0, 9), max_size=6)),
)


@given(st.lists(STEPS, max_size=40))
def test_no_answer_is_lost_and_all_are_counted_whatever_happens(steps):
    world, taken = World(answers=6, queued=15), []
    waiting = world.waiting
    for verb, *arguments in steps:
        here = list(waiting)
        if verb == "keep":
            world.keep(arguments[0], *arguments[1])
            assert len(waiting) <= 6
        elif verb == "take":
            taken += world.take(arguments[0])[1]
        elif verb == "put_back":
            waiting.put_back(taken)
            taken = []
        elif here:
            one = here[arguments[0] % len(here)]
            if verb == "refuse":
                waiting.refuse([one], "set refused", 1.0)
            else:
                one.judge = lambda numbers=arguments[1]: tuple(map(element, numbers))
                one.edition = 0
                waiting.judge(one, 1.0)
        assert waiting.kept == len(waiting) + len(world.ends)
        queued = [each for queue in waiting._queues.values() for each in queue]
        assert waiting.queued == sum(len(each.elements) for each in queued)
        counted = {*queued, *waiting}
        assert len(waiting) + waiting._ended == len(counted)
        assert waiting._elements == sum(len(each.elements) for each in counted)
    waiting.put_back(taken)
    for _ in range(100):
        waiting.refuse(world.take(3)[1], "set refused", 1.0)
    assert (len(waiting), waiting._ended, waiting._elements) == (0, 0, 0)


def test_the_answers_of_a_switching_endpoint_wait_for_its_chain_and_then_for_their_elements():
    world = World()
    world.plan.switching.add("laptop")
    free, opening, other = world.keep("laptop"), world.keep("laptop", 1), world.keep("other")
    assert world.waiting.settle(world.take(10)[1], 0.5) == []
    assert list(world.ends) == [other]
    free.deadline = 1.0
    world.plan.edition += 1
    world.waiting.judge(free, 1.0)
    world.waiting.expire(1.0, 10)
    assert list(world.ends) == [other]

    world.waiting.resume({"laptop"}, 2.0)
    assert world.ends[free] == (b"none", "", 2.0)
    assert world.take(10) == ([1], [opening])


def test_the_wait_for_a_move_is_bounded_and_delays_no_other_endpoint():
    world = World()
    world.plan.under_way.moving.add("heir")
    moved, other = world.keep("heir", 1), world.keep("other", 2)
    moved.deadline = other.deadline = 1.0
    world.waiting.expire(1.0, 10)
    assert list(world.ends) == [other]
    world.waiting.expire(MOVE_WAIT, 10)
    assert list(world.ends) == [other, moved]
