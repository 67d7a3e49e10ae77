"""What `learn` says if an audit has seen nothing."""

import pytest
from helpers.router.home import document

from dnsproxy.explain.learn.learn import Observation
from dnsproxy.explain.learn.learned import learn_rules
from dnsproxy.sources import inputs

BY_MAC, BY_ADDRESS = {"macs": ["02:00:00:00:00:20"]}, {"addresses": ["10.1.0.20"]}
AUDIT = document(
    "EgressPolicy", "tv", endpointSelector={"matchLabels": {"app": "tv"}}, mode="audit", allow=[]
)


@pytest.mark.parametrize(
    ("spec", "seen", "has_hint"),
    [(BY_MAC, [], True), (BY_ADDRESS, [], False), (BY_MAC, [Observation(("seen.test.",), 1)], False)],
)
def test_a_silent_device_may_have_another_mac_address(tmp_path, spec, seen, has_hint):
    (tmp_path / "policies.d").mkdir()
    (tmp_path / "policies.d/tv.yaml").write_text(document("Endpoint", "tv", **spec) + AUDIT)
    (tmp_path / "dnsproxy.yaml").write_text("firewall: {inside: [br0]}")
    settings = inputs.settings(tmp_path / "dnsproxy.yaml")
    table, _ = inputs.load(inputs.policies(settings), settings)

    warnings = learn_rules(settings, table.named("tv"), seen, is_audited=True).warnings

    assert any("`macs` of its Endpoint with `ip neighbour`" in line for line in warnings) == has_hint
