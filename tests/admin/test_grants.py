"""Grants as people see them, with the reasons why one may change nothing."""

from __future__ import annotations

import pytest
from helpers.commands.admin_world import CI, POLICY, World, plain
from helpers.router.home import document

from dnsproxy.admin.grants import audit, row
from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.entries.recipients import Recipient

DENIAL = """---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: "no"}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  egressDeny: [{toPorts: [{ports: [{port: "443"}]}]}]
"""
AUDITED = POLICY.replace("spec:\n  endpointSelector", "spec:\n  mode: audit\n  endpointSelector")


def allowed(policy=POLICY, name="api.example.net", port=443, endpoint=CI, *, governs=True):
    async def main():
        world = World(policy)
        world.plan.governs = lambda _: governs
        grant = await world.grants.add(endpoint, name, port, 600, "root")
        return plain(row(world.state, grant))

    return main()


async def test_a_grant_with_its_end():
    assert await allowed() == {
        "number": 1, "endpoint-id": CI, "name": "api.example.net", "port": 443,
        "until": "2001-09-09T02:13:20.000000Z", "seconds": 600.0, "by": "root", "notes": [],
    }  # fmt: skip


@pytest.mark.parametrize(
    ("given", "note"),
    [
        (
            {"policy": POLICY + DENIAL},
            "default/no denies it, and a grant cannot override that: spec.egressDeny[0]",
        ),
        ({"endpoint": "default/host"}, "default/host is unrestricted, and needs no grant: no policy"),
        ({"policy": AUDITED}, "default/ci is unrestricted, and needs no grant: it is in audit mode"),
        (
            {"name": "www.example.com"},
            "EgressPolicy default/ci already allows it: spec.allow[0]",
        ),
    ],
)
async def test_a_grant_that_changes_less_than_expected_says_so(given, note):
    (found,) = (await allowed(**given))["notes"]
    assert note in found


async def test_under_own_rules_a_grant_says_what_they_need_and_when_it_cannot_end():
    assert (await allowed(governs=False))["notes"] == [
        "your firewall rules have to accept the sets ep.default.ci.port4 and port6",
        "it cannot end while dnsproxy is stopped",
    ]


async def test_a_grant_for_another_port_or_for_all_endpoints_has_no_such_note():
    assert (await allowed(name="www.example.com", port=80))["notes"] == []
    assert (await allowed(name="www.example.com", endpoint=None))["notes"] == []


async def test_an_audit_that_can_take_none_of_the_users_sets_says_why():
    shared = document("EgressPolicy", "all", endpointSelector={}, set="4#inet#fw#all", allow=["a.test"])
    first = document("Endpoint", "first", addresses=["10.1.0.5"])
    world = World(first + document("Endpoint", "second", addresses=["10.1.0.6"]) + shared)
    world.plan.governs = lambda _: False
    with pytest.raises(DnsproxyError, match=r"default/second also fills 4#inet#fw#all.*Instead, lift"):
        await audit(world.state, [Recipient(world.state.endpoints().named("first"))], 600, "root")
