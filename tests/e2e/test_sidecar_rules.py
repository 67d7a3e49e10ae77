"""The rules of both sidecars, without a container. tests/system has them in Docker and in a pod."""

import pytest
from helpers.patience import wait_for
from helpers.router.shipped_rules import DENIED, DENIED6, KEPT, SIDECARS, carries_data, restricted

pytestmark = pytest.mark.kernel


@pytest.fixture(params=SIDECARS)
def sidecar(request):
    with restricted(SIDECARS[request.param]) as sidecar:
        yield sidecar


def test_a_connection_is_reset_when_its_name_is_removed_or_its_grant_ends(sidecar):
    with (
        sidecar.connection("kept", KEPT) as kept,
        sidecar.connection("denied", DENIED) as denied,
        sidecar.connection("denied", DENIED6) as denied6,
    ):
        sidecar.allow_only("kept.example.com")
        assert [carries_data(*each) for each in (kept, denied, denied6)] == [True, False, False]

    sidecar.dnsproxy("allow", "denied.example.com", "--for", "4s", "-e", "host")
    with sidecar.connection("denied", DENIED) as granted:
        wait_for(lambda: DENIED not in sidecar.sets(), "the end of the grant")
        assert not carries_data(*granted)


def test_an_idle_connection_to_an_allowed_port_outlasts_its_lease_and_a_restart(sidecar):
    site = sidecar.site
    sidecar.allow_only("kept.example.com:443")
    with sidecar.connection("kept", KEPT) as connection:
        site.wait_for_collected(lambda: KEPT in site.zombies(), "the end of the lease")
        site.look(passes=2)
        site.collect()
        assert carries_data(*connection)

        site.stop()
        assert carries_data(*connection)
        site.start()
        site.look(passes=2)
        site.collect()
        assert carries_data(*connection)


def test_a_grant_asks_for_no_rule_and_no_setting_that_the_sidecar_does_not_need(sidecar):
    def allow(entry):
        site = sidecar.site
        done = site.dnsproxy(
            "allow", entry, "--for", "1h", "-e", "host", "--config", site.config, check=False
        )
        return " ".join((done.stdout + done.stderr).split())

    sidecar.allow_only("kept.example.com")
    assert "allow the name without /TLS" in allow("denied.example.com:443/TLS")
    for entry in "denied.example.com:443", "denied.example.com":
        said = allow(entry)
        assert ("while dnsproxy is stopped" in said, "have to accept" in said) == (True, False), said
