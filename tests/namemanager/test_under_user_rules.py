"""The order of additions and deletions after an edit, if the user's own rules look into the sets."""

import pytest
from helpers.engine.fakes import FakeSets, Writer, until
from helpers.router.home import document

from dnsproxy.namemanager.elements import SetSpec, key_text

pytestmark = pytest.mark.virtual

ONE, TWO = bytes([20, 0, 0, 1]), bytes([20, 0, 0, 2])
USER_SET = SetSpec("inet", "mine", "allowed", 4, ports=False, ours=False)


def rules(*allow):
    policy = document("EgressPolicy", "ci", endpointSelector={}, allow=list(allow))
    return document("Endpoint", "ci", addresses=["10.0.0.1"]) + policy


def in_user_set(name):
    return {"name": name, "set": "4#inet#mine#allowed"}


async def edit(world, text):
    """Learn two addresses and apply new rules. Return the changes of the sets, in their order."""
    numbers = world.ask("one.test", ONE), world.ask("two.test", TWO)
    await until(lambda: all(number in world.answers for number in numbers))
    world.sets.transactions.clear()
    world.swap(text)
    await world.manager.in_force()
    assert world.manager.status()["failures"] == 0
    changes = []
    for deletes, adds in world.sets.transactions:
        changes += [f"delete {key_text(element.key)}" for element in deletes]
        changes += [f"add {key_text(element.key)}" for element in adds]
    return changes


async def test_new_elements_come_before_the_revoked_ones_go():
    async with Writer(rules("one.test:443/TCP", "two.test")).running() as world:
        assert await edit(world, rules("*.test")) == ["add 20.0.0.1", "delete 20.0.0.1 . tcp . 443"]


async def test_only_a_full_set_gets_its_new_elements_last():
    sets = FakeSets(kernel={USER_SET: {}}, sizes={USER_SET: 1})
    async with Writer(rules(in_user_set("one.test"), "two.test:443/TCP"), sets).running() as world:
        first, *_, last = await edit(world, rules("one.test", in_user_set("two.test")))
        assert (first, last, list(sets.kernel[USER_SET])) == ("add 20.0.0.2", "add 20.0.0.2", [TWO])


async def test_an_element_that_the_user_had_first_outlasts_the_edits_that_add_and_revoke_it():
    sets = FakeSets(kernel={USER_SET: {TWO: "mine"}})
    async with Writer(rules("*.test"), sets).running() as world:
        await edit(world, rules(in_user_set("one.test"), in_user_set("two.test")))
        assert set(sets.kernel[USER_SET]) == {ONE, TWO}
        await edit(world, rules("*.test"))
        assert sets.kernel[USER_SET] == {TWO: "mine"}
