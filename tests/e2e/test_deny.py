"""A block list for all endpoints, beside an endpoint whose own policy is still in audit mode."""

import pytest
import yaml
from helpers.patience import wait_for
from helpers.router.home import BY_BLUE, BY_RED, BY_UPSTREAM, PROXY, ask, connects, document, home

pytestmark = pytest.mark.kernel

BLOCK_LIST = document("EgressPolicy", "block", endpointSelector={}, deny=[BY_RED, "ads.good.test"])
NEW_POLICY = document(
    "EgressPolicy", "new", endpointSelector={"matchLabels": {"app": "app"}}, mode="audit", allow=[]
)


@pytest.mark.parametrize("enforcement", ["default", "always"])
def test_a_denied_network_stays_closed_and_the_rest_is_audited(enforcement):
    with home() as gateway:
        gateway.configure(BLOCK_LIST + NEW_POLICY)
        settings = yaml.safe_load(gateway.config.read_text())
        settings["policy"]["enforcement"] = enforcement
        gateway.config.write_text(yaml.safe_dump(settings))
        gateway.start()
        assert ask(gateway.app, "ads.good.test", PROXY) == "NXDOMAIN"
        assert ask(gateway.app, "www.good.test", PROXY) == BY_UPSTREAM

        def verdicts():
            assert connects(gateway.app, BY_UPSTREAM)
            assert connects(gateway.app, BY_BLUE)
            assert not connects(gateway.app, BY_RED)
            rows = gateway.admin("GET", "/v1/seen?endpoint=default/app")
            return {row["address"]: row["verdict"] for row in rows if "address" in row}

        wait_for(lambda: verdicts().keys() >= {BY_UPSTREAM, BY_BLUE, BY_RED}, "the reports")
        assert verdicts() == {BY_UPSTREAM: "audited", BY_BLUE: "audited", BY_RED: "denied"}
        explained = gateway.admin("GET", f"/v1/why?endpoint=default/app&target={BY_RED}:443")
        assert "default/block spec.deny[0]" in explained["advice"]

        learned = gateway.dnsproxy("learn", "app", "--config", gateway.config).stdout
        entries = [line for line in learned.splitlines() if line.lstrip().startswith("- ")]
        assert [entry for entry in entries if "www.good.test" in entry]
        assert not [entry for entry in entries if BY_RED in entry or "ads.good.test" in entry]
