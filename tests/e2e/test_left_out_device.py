"""The form that `check` shows for `except` beside `clients`, with the real daemon and real packets."""

import pytest
from helpers.policies.machine_walk import NAMES, Machine
from helpers.router.two_links import two_links

from dnsproxy.sources.documents import reshaping

pytestmark = pytest.mark.kernel

A, B, C = NAMES
TV, PC = Machine("tv", 1, 5, "02:00:00:00:00:05"), Machine("pc", 1, 20, "02:00:00:00:00:06")


def test_a_name_that_is_saved_for_the_file_is_not_said_to_hold_for_the_device_that_it_leaves_out():
    policy = {"clients": ["10.1.0.0/24"], "except": [PC.address()], "allow": [A]}
    shown = reshaping.advice_on_except(policy, "house")[1].partition("\n")[2]
    with two_links() as router:
        router.place(TV)
        router.place(PC)
        router.edit({"house.yaml": shown})
        said = router.run("allow", B, "-e", "house", "--save")
        assert "house-except" not in said.partition("it leaves out")[0].partition("saved:")[2]
        assert "only once they are restricted" not in said
        assert [router.resolves(TV, 4, name) for name in NAMES] == [True, True, False]
        assert router.resolves(PC, 4, C)
