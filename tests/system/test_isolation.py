"""The tests of e2e/test_isolation.py with a list of 60,000 addresses, which takes too long there."""

import pytest
from helpers.policies.huge_policies import HUGE
from helpers.router import tenant_site


@pytest.fixture
def policy():
    return HUGE["60000-addresses"]


@pytest.fixture
def gateway():
    with tenant_site.tenant_site() as made:
        yield made


def test_a_huge_policy_comes_and_goes_by_reloads(gateway, policy):
    tenant_site.assert_comes_and_goes_by_reloads(gateway, policy)


def test_a_huge_policy_is_enforced_by_the_first_start_and_stays_so_over_a_restart(gateway, policy):
    tenant_site.assert_enforced_from_the_start_and_over_a_restart(gateway, policy)
