"""A client that needed nothing in audit mode gets a policy that allows nothing."""

import pytest
from helpers.router.home import BY_UPSTREAM, PROXY, ask, connects, document
from helpers.router.home import home as make_home

pytestmark = pytest.mark.kernel

AUDIT = document(
    "EgressPolicy", "app", endpointSelector={"matchLabels": {"app": "app"}}, allow=[], mode="audit"
)


def test_the_empty_policy_ends_the_audit_and_closes_the_client():
    with make_home() as home:
        home.apply(AUDIT)
        assert home.admin("GET", "/v1/status")["audited"] == ["default/app"]
        printed = home.dnsproxy("learn", "10.10.0.11", "--apply", "--config", home.config).stdout
        assert "  allow: []\n" in printed
        assert home.admin("GET", "/v1/status")["audited"] == []
        assert ask(home.app, "www.good.test", PROXY) == "NXDOMAIN"
        assert (connects(home.app, BY_UPSTREAM), connects(home.guest, BY_UPSTREAM)) == (False, True)
