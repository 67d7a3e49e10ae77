"""The daemon judges reported packets and UDP flows on its loop, so a long list must not make that slow."""

from ipaddress import ip_address
from unittest.mock import patch

import pytest
from helpers.router.home import document

from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.peers import Peers
from dnsproxy.rules.resolvers import denial_at
from dnsproxy.sources.documents.loading import load

ADDRESSES = [ip_address("20.0.0.0") + 2 * number for number in range(2_501)]


@pytest.mark.parametrize("key", ["allow", "deny"])
def test_the_first_entry_for_an_address_is_found_without_trying_all(key):
    entries = [*map(str, ADDRESSES), "20.0.0.0/8"]
    selector = {"matchLabels": {"reserved:host": ""}}
    text = document("EgressPolicy", "long", endpointSelector=selector, **{key: entries})
    endpoints, policy = load([("long.yaml", text)])
    connections = policy.connections(endpoints.host)
    expected = {address: f"{address}/32" for address in (*ADDRESSES[::357], ADDRESSES[-1])}
    for address, entry in (expected | {ADDRESSES[0] + 1: "20.0.0.0/8"}).items():
        with patch.object(Peers, "covers", autospec=True, side_effect=Peers.covers) as covers:
            assert decide(connections, Flow(Destination(address.packed, (17, 443)))).rule.text == entry
            if key == "deny":
                assert denial_at(connections.denied, 17, 53, address.packed).rule.text == entry
        assert covers.call_count < len(entries) / 5
