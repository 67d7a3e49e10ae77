"""Name checks beside a flowtable, as OpenWrt has one. The release part `old-kernel` has a kernel for this."""

import re

import pytest
from helpers.patience import wait_for
from helpers.router.checked_site import dig, documents
from helpers.router.checked_site import fresh as fresh  # noqa: PLC0414 - a fixture
from helpers.router.two_sites import BAD, GOOD, curl

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(900)]

TABLE = """
table inet fw4 {{ }}
flush table inet fw4
table inet fw4 {{
    flowtable fast {{ hook ingress priority 0; devices = {{ client, world }}; }}
    chain forward {{ type filter hook forward priority 0; {} flow add @fast; }}
}}
"""


def offload(place, condition):
    done = place.router.run("nft", "-f", "-", stdin=TABLE.format(condition), check=False)
    if re.match(r".*No such file or directory\n\s*flowtable fast", done.stderr):
        pytest.skip("needs Linux with CONFIG_NF_FLOW_TABLE")
    assert done.returncode == 0, done.stderr


def await_state(place, state):
    wait_for(lambda: place.admin("GET", "/v1/status")["state"] == state, f"the state {state}")


def test_a_flowtable_is_reported_with_the_condition_that_restores_the_check(fresh):
    offload(fresh, "meta l4proto { tcp, udp }")
    fresh.start()
    await_state(fresh, "not enforcing")
    dig(fresh.client, GOOD)
    assert curl(fresh.client, BAD), "the report is true"
    status, doctor = (
        fresh.dnsproxy(word, "--config", fresh.config, check=False) for word in ("status", "doctor")
    )
    for done in status, doctor:
        assert (done.returncode, "inet fw4 forward" in " ".join(done.stdout.split())) == (1, True)

    condition = re.search(r"put `(.*)` before", " ".join(status.stdout.split()))[1]
    offload(fresh, f"meta l4proto {{ tcp, udp }} {condition}")
    await_state(fresh, "enforcing")
    assert [curl(fresh.client, name) for name in (GOOD, BAD)] == [True, False]
    assert [curl(fresh.client, name, scheme="http") for name in (GOOD, BAD)] == [True, False]

    offload(fresh, "ct mark & 0xff == 0")
    await_state(fresh, "not enforcing")
    offload(fresh, "meta l4proto udp")
    await_state(fresh, "enforcing")
    offload(fresh, "")
    await_state(fresh, "not enforcing")
    (fresh.policies / "policy.yaml").write_text(documents([f"{GOOD}:443"]))
    await_state(fresh, "enforcing")
