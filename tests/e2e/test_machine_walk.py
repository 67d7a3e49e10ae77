"""The walk of sources/clients/test_machine_walk.py, with the real daemon, its commands and real packets."""

import pytest
from helpers.policies.machine_walk import NAMES, Listing, Walk
from helpers.router.two_links import two_links

pytestmark = pytest.mark.kernel


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(2, 12))])
def test_queries_and_connections_agree_with_the_model(seed):
    walk = Walk(seed)
    with two_links() as router:
        for machine in walk.machines:
            if machine.is_on:
                router.place(machine)
        router.edit(walk.files())
        walk.take(router, steps=25, with_why=True)
        assert "Traceback" not in router.log.read_text()


@pytest.mark.parametrize(("seed", "rounds"), [(2, 2), pytest.param(1, 4, marks=pytest.mark.deep)])
def test_trunks_and_quick_returns_agree_with_the_model(seed, rounds):
    walk = Walk(seed)
    walk.listings["laptop"] = Listing([walk.machines[0].mac], {"deny": NAMES[2:], "mode": "enforce"})
    walk.listings["first"] = Listing(["10.1.0.0/24"], {"allow": NAMES[:1], "mode": "enforce"})
    with two_links() as router:
        for machine in walk.machines:
            if machine.is_on:
                router.place(machine)
        router.edit(walk.files())
        walk.travel(router, rounds)
        assert {"join_trunk", "return_quickly"} <= set(walk.steps)
        assert "Traceback" not in router.log.read_text()
