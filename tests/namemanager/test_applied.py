"""The elements in the sets: which count, which may be there, and which are ours."""

from __future__ import annotations

import pytest

from dnsproxy.firewall.elements import Element, SetSpec
from dnsproxy.namemanager.applied import KEYS, Kernel
from dnsproxy.namemanager.opened import Opened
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
        steps = self.kernel.found(spec, dict(content), **more)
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
