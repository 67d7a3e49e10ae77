"""The rules of a daemon while all restrictions are switched off."""

from ipaddress import ip_address

from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents import loading
from dnsproxy.sources.switched_off import Unrestricted

DOCUMENTS = """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: tv}, spec: {addresses: [192.168.1.20]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: all}
spec: {endpointSelector: {}, allow: ["a.example.com:443"], deny: [b.example.com, 10.0.0.0/8]}
"""


def switched_off():
    restricted = loading.load([("tv.yaml", DOCUMENTS)], enforcement="always")
    endpoints, policy = Unrestricted(admits_strangers=True).rules(*restricted)
    return InForce(policy, endpoints, switched_off=True)


def test_a_policy_only_records_and_the_others_are_free():
    force = switched_off()
    assert force.policy.selection(force.endpoints.claims["default/tv"]).only_records
    assert not force.policy.restricts(force.endpoints.host)
    assert not force.policy.restricts(force.endpoints.find(ip_address("192.168.1.99").packed))


def test_the_proxy_still_checks_whether_a_public_sender_is_on_the_internet():
    stranger = ip_address("93.184.216.1").packed
    assert switched_off().endpoints.find(stranger).includes_by_default(stranger)
