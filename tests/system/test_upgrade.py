"""An earlier release's package gives way to this one on a booted machine, and nobody repeats `init`."""

import pytest
from releases.scenario import LAST_RELEASE, RELEASE_0_12, RELEASE_0_13
from system import packages
from system.sets_host import LATER, LISTED, SITES
from system.upgraded import Router, WithSets

pytestmark = pytest.mark.packaging

SETS = '["4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"]'
# These files overlap, and 0.13.0 makes other endpoints of them than later releases.
HOST_FILES = {
    "audit": f"clients: [host]\nset: {SETS}\nallow: [{LISTED}]\n",
    "later": f"clients: [host]\nset: {SETS}\nallow: [{LATER}]\n",
}
TV_FILES = {
    "house": "clients: [10.1.0.0/24]\ndeny: [ads.example.net]\n",
    "players": f"clients: [10.1.0.20, 10.1.0.21]\nallow: [{LISTED}]\n",
    "tv": f"clients: [10.1.0.20]\nallow: [{LATER}]\n",
}
HOST_POLICY = f"""
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: host}}
spec:
  endpointSelector: {{matchLabels: {{"reserved:host": ""}}}}
  set: {SETS}
  allow: [{LISTED}, {LATER}]
"""
TV_POLICY = f"""
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: tv, labels: {{kind: tv}}}}
spec: {{addresses: [10.1.0.20]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: tv}}
spec:
  endpointSelector: {{matchLabels: {{kind: tv}}}}
  allow: [{LISTED}, {LATER}]
"""


@pytest.mark.parametrize("release", [RELEASE_0_13, LAST_RELEASE], ids=lambda release: release.version)
@pytest.mark.parametrize(
    ("kind", "files"), [(WithSets, HOST_FILES), (Router, TV_FILES)], ids=["host", "router"]
)
def test_an_upgrade_with_short_files_and_the_way_back(box, kind, files, release):
    def reboot():
        machine.reboot()
        machine.assert_booted_well()
        machine.assert_enforces(SITES[LATER], LISTED, LATER)

    machine = kind(box, release)
    machine.start_enforcing(files)
    machine.assert_enforces(LISTED, LATER)

    with machine.steady_traffic():
        machine.upgrade()
    machine.assert_enforces(SITES[LATER])  # The client has looked that address up before the upgrade.
    reboot()

    machine.repeat_init()  # The old program then meets the new units.
    with machine.steady_traffic():
        machine.go_back()
    # In 0.13.0 the television's endpoint has another name, so it has to ask again.
    if (kind, release) != (Router, RELEASE_0_13):
        machine.assert_enforces(SITES[LATER])
    machine.assert_enforces(LISTED, LATER)
    reboot()


@pytest.mark.parametrize(
    ("kind", "files"),
    [(WithSets, {"audit": HOST_POLICY}), (Router, {"tv": TV_POLICY})],
    ids=["host", "router"],
)
def test_an_upgrade_and_a_reboot_with_the_units_of_0_12_0(box, kind, files):
    machine = kind(box, RELEASE_0_12)
    machine.start_enforcing(files)
    machine.assert_enforces(LISTED)
    units, invocation = machine.units(), machine.show("InvocationID")

    with machine.steady_traffic():
        machine.upgrade()
    assert machine.show("InvocationID") != invocation
    machine.assert_enforces(LISTED, LATER)

    machine.reboot()
    machine.assert_booted_well()
    machine.assert_enforces(SITES[LATER], LISTED)  # The client has looked that address up before the reboot.
    machine.assert_runs(packages.NEWER)
    assert machine.units() == units

    # The upgrade alone has closed a boot at which the daemon fails.
    machine.sh("cp /etc/dnsproxy/dnsproxy.yaml /root; echo 'typo: [' >>/etc/dnsproxy/dnsproxy.yaml")
    machine.reboot()
    assert machine.show("ActiveState") == "failed"
    assert machine.show("ActiveState", "dnsproxy-boot") != "failed"
    machine.assert_enforces()

    machine.sh("cp /root/dnsproxy.yaml /etc/dnsproxy; systemctl start dnsproxy")
    if kind is Router:
        machine.repeat_init()
        assert machine.show("ActiveState", "dnsproxy-save.path") == "active"
        assert "up to date" in machine.sh("dnsproxy doctor || true")
    machine.assert_enforces(LISTED)
