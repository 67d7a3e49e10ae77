"""The tests of e2e/test_isolation.py with a list of 60,000 addresses, which takes too long there."""

import pytest
from e2e.test_isolation import (  # noqa: F401 - pytest collects them here, with the policy below
    gateway,
    test_a_huge_policy_comes_and_goes_by_reloads,
    test_a_huge_policy_is_enforced_by_the_first_start_and_stays_so_over_a_restart,
)
from helpers.policies.huge_policies import HUGE


@pytest.fixture
def policy():
    return HUGE["60000-addresses"]
