"""An endpoint in audit mode whose chain cannot be loaded."""

import pytest
from helpers.router.home import ENDPOINTS, document

from dnsproxy.firewall.chains import Chain
from dnsproxy.firewall.endpoint import REFUSE
from dnsproxy.firewall.shares import Share
from dnsproxy.sources.documents.loading import load


@pytest.mark.parametrize(("mode", "refuses"), [("enforce", True), ("audit", False)])
def test_an_enforced_deny_is_not_lost_with_the_chain(mode, refuses):
    audited = document("EgressPolicy", "new", endpointSelector={}, mode="audit", allow=[])
    block_list = document("EgressPolicy", "block", endpointSelector={}, mode=mode, deny=["10.2.0.0/16"])
    table, policy = load([("policy.yaml", ENDPOINTS + audited + block_list)])
    connections = policy.connections(table.named("app"))
    share = Share("ep.default.app", Chain((), "default.app"), {}, {}, {}, connections=connections)
    assert ((REFUSE,) in share.closed("too many rules").chain.rules) == refuses
