"""Every machine gets the policies that a model of the rule gives it. A test in e2e/ sends real packets."""

import pytest
from helpers.policies.machine_walk import Walk
from helpers.policies.paper_router import AskedRouter, paper_router
from helpers.variants import exhaustive_after


@pytest.mark.parametrize("seed", exhaustive_after(15, range(60)))
def test_the_verdicts_agree_with_the_model(tmp_path, seed):
    walk = Walk(seed)
    with paper_router(tmp_path) as router:
        for machine in walk.machines:
            if machine.is_on:
                router.place(machine)
        router.edit(walk.files())
        walk.take(router, steps=40)


@pytest.mark.parametrize("seed", exhaustive_after(4, range(100, 115)))
def test_why_has_what_each_machine_was_refused(tmp_path, seed):
    walk = Walk(seed)
    with paper_router(tmp_path, AskedRouter) as router:
        for machine in walk.machines:
            if machine.is_on:
                router.place(machine)
        router.edit(walk.files())
        walk.take(router, steps=30, with_why=True)
    assert walk.refused
