"""The remark of `why` on a pattern that just misses a name."""

import pytest
from helpers.router.home import ENDPOINTS, native

from dnsproxy.explain.check.names import near_rule
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire import names


def remark(name, *allow):
    table, policy = load([("policy.yaml", ENDPOINTS + native("app", *allow))])
    return near_rule(policy, table.named("app"), names.from_text(name))


@pytest.mark.parametrize("name", ["a.b.example.com", "a.b.c.d.example.com"])
def test_a_name_that_is_too_deep_for_a_star_gets_the_wider_pattern(name):
    assert "**.example.com" in remark(name, "*.example.com")


def test_the_nearest_pattern_is_named():
    assert "**.c.example.com" in remark("a.b.c.example.com", "*.example.com", "*.c.example.com")


@pytest.mark.parametrize("name", ["a.example.com", "example.com", "a.b.example.org", "com"])
def test_other_names_get_no_remark(name):
    assert not remark(name, "*.example.com")
