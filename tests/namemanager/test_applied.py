"""The elements in the sets: which count, which may be there, and which are ours."""

from __future__ import annotations

from copy import copy

import pytest

from dnsproxy.namemanager.applied import KEYS, Kernel
from dnsproxy.namemanager.elements import Element, SetSpec
from dnsproxy.namemanager.opened import Opened
from dnsproxy.namemanager.user_sets import UserContent, successor, with_mark
from dnsproxy.rules.policy import Grants

OURS = SetSpec("inet", "dnsproxy", "github4", 4, ports=False, ours=True)
HUB = SetSpec("inet", "fw4", "hub", 4, ports=False, ours=False)
ONE, TWO, THREE = (bytes((93, 0, 0, last)) for last in (1, 2, 3))


def element(key, spec=OURS, name="a.example.com."):
    return Element(spec, key, name)


class World:
    """A kernel state whose open addresses are those that were written."""

    def __init__(self, *written):
        self.opened, self.grants = Opened(), Grants()
        self.kernel = Kernel(self.opened)
        self.kernel.require([OURS, HUB])
        self.write(*written)

    def write(self, *elements):
        self.kernel.claim(elements)
        self.kernel.acknowledged((), elements)
        self.opened.add("default/ci", {self.grants: [each.key for each in elements]})

    def open(self):
        return self.grants.open.get("default/ci", set())

    def found(self, spec, content, **more):
        steps = self.kernel.found(spec, copy(content), **more)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                return end.value


# Counting


def test_an_element_counts_from_its_acknowledgement_until_its_deletion_is_prepared():
    world = World()
    world.kernel.claim([element(ONE)])
    assert not world.kernel.has([element(ONE)])
    world.write(element(ONE), element(TWO))
    assert world.kernel.has([element(ONE), element(TWO)])
    world.kernel.withdraw(OURS, ONE)
    assert world.kernel.lacking([element(ONE), element(TWO)]) == [element(ONE)]
    assert world.open() == {TWO}


def test_a_withdrawn_element_is_remembered_until_its_deletion_is_acknowledged():
    world = World(element(ONE))
    world.kernel.withdraw(OURS, ONE)
    assert (world.kernel.name_of(OURS, ONE), world.kernel.in_doubt()) == ("a.example.com.", 1)
    world.kernel.acknowledged([element(ONE)], ())
    assert (world.kernel.name_of(OURS, ONE), world.kernel.in_doubt()) == (None, 0)


def test_an_element_that_was_there_keeps_its_name():
    world = World(element(ONE))
    world.write(element(ONE, name="b.example.com."))
    assert world.kernel.name_of(OURS, ONE) == "a.example.com."
    world.kernel.doubt()
    world.write(element(ONE, name="b.example.com."))
    assert world.kernel.name_of(OURS, ONE) == "a.example.com."


def test_in_doubt_nothing_counts_until_it_is_written_again_or_read():
    world = World(element(ONE), element(TWO))
    world.kernel.doubt()
    assert world.open() == set()
    assert world.kernel.lacking([element(ONE), element(TWO)]) == [element(ONE), element(TWO)]
    world.write(element(ONE))
    assert world.kernel.lacking([element(ONE), element(TWO)]) == [element(TWO)]
    assert world.found(OURS, {ONE: "a.example.com.", TWO: "a.example.com."}) == (0, 0)
    assert world.kernel.has([element(ONE), element(TWO)])


def test_an_acknowledgement_from_before_a_change_by_others_does_not_count():
    world = World()
    world.kernel.acknowledged((), [element(ONE)], certain=False)
    assert not world.kernel.has([element(ONE)])
    assert list(world.kernel.elements()) == [(OURS, ONE)]


def test_an_uncertain_write_of_an_element_that_counts_changes_nothing():
    world = World(element(ONE))
    world.kernel.acknowledged((), [element(ONE)], certain=False)
    assert (world.kernel.has([element(ONE)]), world.kernel.in_doubt()) == (True, 0)


def test_a_second_doubt_keeps_the_elements_of_the_first():
    world = World(element(ONE), element(TWO))
    world.kernel.doubt()
    world.write(element(THREE))
    assert world.kernel.size(OURS) == 3
    world.kernel.doubt()
    assert world.kernel.in_doubt() == 3
    world.kernel.forget(OURS)
    assert world.kernel.in_doubt() == 0


@pytest.mark.parametrize(("spec", "relied_on"), [(OURS, False), (HUB, True)])
def test_forgetting_a_set_that_no_answer_needs_keeps_the_open_addresses(spec, relied_on):
    world = World(element(ONE))
    world.kernel.forget(spec, relied_on=relied_on)
    assert world.open() == {ONE}


def test_only_the_elements_of_a_set_that_waits_for_its_chain_stop_counting():
    world = World(element(ONE), element(ONE, HUB))
    world.kernel.pending.add(OURS)
    assert (world.kernel.has([element(ONE)]), world.kernel.has([element(ONE, HUB)])) == (False, True)


def test_an_address_is_not_open_after_the_deletion_of_its_element():
    world = World(element(ONE), element(TWO))
    world.kernel.acknowledged([element(ONE)], ())
    assert world.open() == {TWO}


def test_withdrawing_an_element_twice_keeps_its_name():
    world = World(element(ONE))
    for _ in range(2):
        world.kernel.withdraw(OURS, ONE)
    assert world.kernel.name_of(OURS, ONE) == "a.example.com."


def test_all_elements_are_found_while_they_are_withdrawn():
    world = World(element(ONE), element(TWO), element(THREE))
    world.kernel.withdraw(OURS, TWO)
    seen = []
    for spec, key in world.kernel.elements():
        seen.append(key)
        world.kernel.withdraw(spec, key)
    assert sorted(seen) == [ONE, TWO, THREE]


# Reading back


def test_a_read_tells_how_many_elements_were_missing_and_unexpected():
    world = World(element(ONE), element(TWO))
    assert world.found(OURS, {TWO: "a.example.com.", THREE: "foreign"}) == (1, 1)
    assert world.open() == {TWO}
    assert world.kernel.applied[OURS] == {TWO: "a.example.com.", THREE: "foreign"}


def test_doubt_does_not_change_the_number_of_missing_elements():
    world = World(element(ONE), element(TWO))
    world.kernel.doubt()
    world.kernel.doubt()
    assert world.found(OURS, {THREE: "foreign"}) == (2, 1)


def test_an_outdated_read_tells_only_which_elements_may_be_there():
    world = World(element(ONE))
    assert world.found(OURS, {ONE: "a.example.com.", TWO: "foreign"}, certain=False) == (0, 1)
    assert world.kernel.applied[OURS] == {ONE: "a.example.com."}
    assert world.kernel.doubted[OURS] == {TWO: "foreign"}


def test_a_write_during_a_read_is_newer_than_the_content():
    world = World(element(ONE))
    with world.kernel.reading():
        content = {ONE: "a.example.com."}  # read by now
        world.kernel.acknowledged([element(ONE)], [element(TWO)])
        assert world.found(OURS, content) == (0, 0)
    assert world.kernel.applied[OURS] == {TWO: "a.example.com."}


def test_an_element_that_is_written_twice_during_a_read_keeps_its_first_name():
    world = World()
    with world.kernel.reading():
        world.write(element(ONE), element(ONE, name="b.example.com."))
        world.found(OURS, {})
    assert world.kernel.name_of(OURS, ONE) == "a.example.com."


def test_an_element_that_returns_after_its_deletion_is_unexpected():
    world = World(element(ONE))
    world.kernel.acknowledged([element(ONE)], ())
    with world.kernel.reading():
        assert world.found(OURS, {ONE: "a.example.com."}) == (0, 1)


@pytest.mark.parametrize("is_gone", [False, True])
def test_a_set_of_an_earlier_process_is_forgotten_when_it_is_empty_or_gone(is_gone):
    world, old = World(), OURS._replace(name="old4")
    world.kernel.restore((), [old])
    if is_gone:
        world.kernel.forget(old)
    else:
        world.found(old, {})
    assert world.kernel.sets() == [OURS, HUB]


def test_an_outdated_read_counts_no_element_as_missing():
    world = World(element(ONE))
    world.kernel.doubt()
    assert world.found(OURS, {}, certain=False) == (0, 0)


def test_an_element_that_is_deleted_between_the_steps_of_a_read_stays_deleted():
    many = [element(number.to_bytes(4, "big")) for number in range(KEYS + 1)]
    world = World(*many)
    steps = world.kernel.found(OURS, {each.key: each.name for each in many})
    next(steps)
    world.kernel.acknowledged(many[-1:], ())
    assert list(steps)
    assert world.kernel.size(OURS) == KEYS
    assert many[-1].key not in world.open()


def test_an_abandoned_read_opens_no_address_that_it_did_not_compare():
    many = [element(number.to_bytes(4, "big")) for number in range(KEYS + 1)]
    world = World(*many)
    steps = world.kernel.found(OURS, {many[0].key: many[0].name})
    next(steps)
    steps.close()
    assert world.open() == set()


def test_a_set_that_is_gone_has_no_elements():
    world = World(element(ONE))
    world.kernel.forget(OURS)
    assert not world.kernel.has([element(ONE)])
    assert world.open() == set()
    assert list(world.kernel.elements()) == []


# Sets of the user's


def test_in_a_set_of_the_users_only_elements_with_a_claim_are_ours():
    world = World(element(ONE, HUB))
    assert world.found(HUB, {ONE: "a.example.com.", TWO: "by hand", THREE: ""}) == (0, 0)
    assert list(world.kernel.elements()) == [(HUB, ONE)]


@pytest.mark.parametrize("certain", [True, False])
def test_an_element_that_the_user_had_there_first_is_not_ours(certain):
    world = World(element(ONE, HUB))
    world.found(HUB, {ONE: "by hand"}, certain=certain)
    assert list(world.kernel.elements()) == []
    assert world.open() == set()


def test_a_claim_ends_with_the_acknowledged_deletion():
    world = World(element(ONE, HUB), element(TWO, HUB))
    world.kernel.acknowledged([element(ONE, HUB)], ())
    assert list(world.kernel.claims()) == [(HUB, TWO, "a.example.com.")]


def test_a_claim_ends_with_a_whole_read_that_began_after_it():
    world = World()
    world.kernel.claim([element(ONE, HUB)])
    with world.kernel.reading():
        world.kernel.claim([element(TWO, HUB)])
        world.found(HUB, {})
    assert list(world.kernel.claims()) == [(HUB, TWO, "a.example.com.")]


def test_a_claim_survives_an_abandoned_read():
    world = World(element(ONE, HUB))
    steps = world.kernel.found(HUB, {})
    next(steps)
    steps.close()
    assert list(world.kernel.claims()) == [(HUB, ONE, "a.example.com.")]


def test_claims_and_sets_of_an_earlier_process_are_known_until_they_are_read():
    world = World()
    old, gone = HUB._replace(name="old"), OURS._replace(name="gone4")
    world.kernel.restore([(old, ONE, "a.example.com.")], [gone])
    assert world.kernel.sets() == [OURS, HUB, gone, old]
    world.found(old, {ONE: "a.example.com.", TWO: "by hand"})
    world.found(gone, {ONE: "a.example.com."})
    assert list(world.kernel.elements()) == [(old, ONE), (gone, ONE)]


@pytest.mark.parametrize("end", ["deleted", "missing", "set gone", "the user's"])
def test_the_beginning_and_the_end_of_a_claim_are_reported_once(end):
    world, claim = World(), (HUB, ONE, "a.example.com.")
    assert world.kernel.take_changed_claims() == {}
    world.write(element(ONE, HUB), element(ONE))
    assert world.kernel.take_changed_claims() == {claim: True}
    if end == "deleted":
        world.kernel.acknowledged([element(ONE, HUB), element(ONE)], ())
    elif end == "missing":
        world.found(HUB, {})
    elif end == "set gone":
        world.kernel.forget(HUB)
    else:
        world.kernel.disclaim([element(ONE, HUB), element(TWO, HUB)])
    assert world.kernel.take_changed_claims() == {claim: False}
    assert (world.kernel.take_changed_claims(), list(world.kernel.claims())) == ({}, [])
    world.kernel.restore([claim], ())
    assert world.kernel.take_changed_claims() == {claim: True}


def test_an_outdated_read_of_a_set_of_the_users_makes_no_element_count():
    world = World(element(ONE, HUB))
    world.kernel.doubt()
    world.write(element(TWO, HUB))
    world.found(HUB, {ONE: "a.example.com.", TWO: "a.example.com."}, certain=False)
    assert (set(world.kernel.doubted[HUB]), set(world.kernel.applied[HUB])) == ({ONE}, {TWO})


def test_a_claim_from_before_a_read_ends_with_it_even_after_an_earlier_read():
    world = World()
    with world.kernel.reading():
        world.write(element(ONE, HUB))
    world.write(element(TWO, HUB))
    with world.kernel.reading():
        assert world.found(HUB, {}) == (2, 0)
    assert list(world.kernel.claims()) == []


# Marks and ranges

OWNER = "inet dnsproxy"


def marked(name, *, as_range=False):
    """Return the content of a set in which ONE has our mark."""
    content, text = UserContent(OWNER), with_mark(name, OWNER, ONE)
    if as_range:
        content.add_range(ONE, successor(THREE), text)
    else:
        content.add_address(ONE, text)
    return content


@pytest.mark.parametrize("earlier", [[], [element(ONE, HUB, "other.example.com.")]])
def test_a_marked_element_that_a_saved_ruleset_brings_back_is_ours(earlier):
    world = World(*earlier)
    assert world.found(HUB, marked("a.example.com.")) == (0, 1)
    assert list(world.kernel.claims()) == [(HUB, ONE, "a.example.com.")]
    assert world.found(HUB, marked("a.example.com.")) == (0, 0)
    assert world.kernel.has([element(ONE, HUB)])


def test_a_long_name_that_the_mark_has_shortened_keeps_its_claim():
    name = f"{'a' * 60}.{'b' * 55}.test."
    world = World(element(ONE, HUB, name))
    assert world.found(HUB, marked(name)) == (0, 0)
    assert world.kernel.name_of(HUB, ONE) == name


@pytest.mark.parametrize("name", ["a.example.com.", f"{'a' * 60}.{'b' * 55}.test."])
def test_an_element_that_was_merged_into_a_range_is_reported_and_never_deleted(name):
    world = World(element(ONE, HUB, name))
    world.found(HUB, marked(name, as_range=True))
    assert list(world.kernel.elements()) == []
    assert world.kernel.merged[HUB][ONE][1] == "93.0.0.1-93.0.0.3"
    assert world.kernel.has_claim(element(ONE, HUB, world.kernel.merged[HUB][ONE][0]))
    world.kernel.forget(HUB)
    assert world.kernel.merged == {}


@pytest.mark.parametrize(("owner", "sets"), [(OWNER, [HUB]), ("", [])])
def test_a_set_that_no_rule_names_is_still_read_if_marked_elements_can_return(owner, sets):
    world = World()
    world.kernel.require([])
    world.found(HUB, UserContent(owner))
    assert world.kernel.sets() == sets


def test_marks_and_ranges_of_a_large_set_are_compared_in_steps():
    content = UserContent(OWNER)
    for number in range(2 * KEYS):
        content.add_address(number.to_bytes(4), with_mark("a.test.", OWNER, number.to_bytes(4)))
    # There are two steps each for the marks, the ranges and the elements.
    assert len(list(World().kernel.found(HUB, content))) == 6


# Sets that fit


def test_a_set_that_fails_its_check_loses_its_elements():
    world = World(element(ONE))
    world.kernel.passed([OURS, HUB])
    world.kernel.failed(OURS)
    assert (world.kernel.fit, world.kernel.unfit) == ({HUB}, {OURS})
    assert list(world.kernel.elements()) == []
    world.kernel.passed([OURS])
    assert (world.kernel.fit, world.kernel.unfit) == ({HUB, OURS}, set())


def test_a_set_that_is_required_again_is_checked_again():
    world = World()
    world.kernel.passed([OURS])
    world.kernel.failed(HUB)
    world.kernel.require([])
    world.kernel.require([OURS, HUB])
    assert (world.kernel.fit, world.kernel.unfit) == (set(), set())
