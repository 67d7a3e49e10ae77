"""The rules and sets of an endpoint with checked entries, as the kernel has them."""

import subprocess

import pytest
from helpers.netns import network_namespace
from helpers.router.firewall_world import without_owner, world

from dnsproxy.firewall import ruleset
from dnsproxy.firewall.assembly import wanted
from dnsproxy.firewall.settings import Settings
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.grants import TimedGrant

pytestmark = pytest.mark.kernel

SETTINGS = Settings(inside=("br0",), port=5353, queue="")  # these rules are the same with a queue
ENDPOINT = """{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: ci},
  spec: {addresses: [10.0.0.5, "fd00::5"]}}"""
CHECKED = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: names, annotations: {dnsproxy/check-names: "true"}}
spec: {endpointSelector: {}, allow: [a.test, "b.test:8443/TLS"]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: peers}
spec:
  endpointSelector: {}
  egress: [{toCIDR: [192.0.2.0/24], toPorts: [{ports: [{port: "443"}], serverNames: [c.test]}]}]
"""
PLAIN = """{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {name: p},
  spec: {endpointSelector: {}, allow: [a.test]}}"""

net = pytest.fixture(scope="module")(world)


def firewall_of(text, *grants):
    table, policy = load([("endpoint.yaml", ENDPOINT), ("policy.yaml", text)], server_names=True)
    policy.grant({None: tuple(grant.for_policy() for grant in grants)} if grants else {})
    return wanted(InForce(policy, table), SETTINGS)


def nft(*arguments, text=None):
    done = subprocess.run(["nft", *arguments], input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def endpoint_chain(text):
    return text.split("chain ep.default/ci {")[1].partition("}")[0]


async def test_a_saved_ruleset_loads_and_nothing_stays_behind(net):
    grant = TimedGrant(1, None, "d.test", 443, "root", 2**31, 0.0, 0.0, "TLS")
    checked, plain = firewall_of(CHECKED, grant), firewall_of(PLAIN)
    sets = net.router.call(NftSets)
    try:
        firewall = NftFirewall(sets, SETTINGS.table)
        await firewall.enforce(checked)
        assert await firewall.check(checked) == []
        listed = net.router.run("nft", "list", "ruleset").stdout
        for kind in "checked-port4", "checked-addr6", "grant-checked-port4":
            assert f"set ep.default.ci.{kind} " in listed
        with network_namespace():
            for text in listed, ruleset.text(checked):
                nft("-f", "-", text=without_owner(text))
                assert endpoint_chain(nft("list", "ruleset")) == endpoint_chain(listed)
                nft("flush", "ruleset")

        # Another instance finds the sets by the rules that name them.
        await NftFirewall(sets, SETTINGS.table).enforce(plain)
        assert "check" not in net.router.run("nft", "list", "ruleset").stdout
    finally:
        await sets.close()
