"""The firewall in step with the rules: enforced, read back, and mended once."""

from __future__ import annotations

import pytest
from helpers.engine.chains import IntactFirewall

from dnsproxy.errors import FirewallError
from dnsproxy.namemanager.governor import SHOWN, Governor

OLD, NEW = object(), object()


class Firewall(IntactFirewall):
    """A firewall from which somebody takes parts; `stuck` ones never come back."""

    def __init__(self):
        self.enforced, self.missing, self.stuck, self.numbers = [], [], [], [3]

    async def enforce(self, force):
        self.enforced.append(force)
        self.missing = []

    async def check(self, force):
        return [*self.missing, *self.stuck]

    def interfaces(self):
        return self.numbers


async def test_new_rules_are_enforced_once():
    firewall = Firewall()
    governor = Governor(firewall)
    for force in (OLD, OLD, NEW):
        await governor.enforce(force)
    assert firewall.enforced == [OLD, NEW]


async def test_a_missing_part_is_mended():
    firewall = Firewall()
    governor = Governor(firewall)
    await governor.repair(OLD)
    firewall.missing = ["there is no chain forward"]
    await governor.repair(OLD)
    assert firewall.enforced == [OLD, OLD]


async def test_a_part_that_cannot_be_mended_is_named():
    firewall = Firewall()
    firewall.stuck = [f"part {number}" for number in range(SHOWN + 2)]
    with pytest.raises(FirewallError, match="part 0; part 1") as error:
        await Governor(firewall).repair(OLD)
    assert f"part {SHOWN}" not in str(error.value)


async def test_while_another_instance_keeps_the_chains_they_are_left_alone():
    firewall = Firewall()
    governor = Governor(firewall)
    governor.sharing.hand_over()
    await governor.repair(OLD)
    assert firewall.enforced == []
    await Governor(None).repair(OLD)


def test_an_interface_that_comes_or_goes_is_noticed_once():
    firewall = Firewall()
    governor = Governor(firewall)
    moved = []
    for firewall.numbers in ([3], [3], [0], [0], [4]):
        moved.append(governor.is_moved())
    assert moved == [False, False, True, False, True]
    assert not Governor(None).is_moved()
