"""The rules in force are one value: nobody sees half of a change."""

from __future__ import annotations

import pytest

from dnsproxy.rules.endpoints import HOST_KEY
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.addresses import from_text

CLIENT = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: client}
spec: {addresses: [192.0.2.1]}
"""


def test_new_addresses_of_this_host_make_a_new_value_and_leave_the_old_one():
    endpoints, policy = load([("client.yaml", CLIENT)])
    before = InForce(policy, endpoints, deny="refused")
    address = from_text("192.0.2.2")

    after = before.with_host_addresses([address])

    assert after.endpoints.find(address).key == HOST_KEY
    assert before.endpoints.find(address) is None
    assert (after.policy, after.deny) == (policy, "refused")


@pytest.mark.parametrize(
    ("text", "back"),
    [("127.0.0.1", True), ("fe80::1", True), ("10.0.0.1", True), ("64:ff9b::a00:1", True),
     ("10.0.0.2", False), ("93.184.216.34", False), ("93.184.216.99", False)],
)  # fmt: skip
def test_addresses_of_this_host_lead_back_unless_they_are_public(text, back):
    endpoints, policy = load([("client.yaml", CLIENT)])
    force = InForce(policy, endpoints).with_host_addresses(map(from_text, ("10.0.0.1", "93.184.216.99")))
    assert force.leads_back(from_text(text)) is back
