"""Which `init` a policy for the user's own sets stops. test_sets_setup.py has the recipes of the guide."""

import pytest
from helpers.router.home import document

from dnsproxy.install import engines, service
from dnsproxy.install.setups import POLICIES, SETTINGS
from dnsproxy.linux import cgroups

SET = "4#inet#mine#web"
WITH_SET = {"name": "a.test", "set": SET}
RESTRICTING = {"allow": [WITH_SET]}
HOST, USER = {}, {"users": [1000]}
ON_LAN, ON_DOCKER0 = {"addresses": ["192.168.1.0/24"]}, {"addresses": ["172.17.0.0/16"]}
ELSEWHERE = {"addresses": ["10.7.0.0/24"]}  # behind another router
STOPPED = "nothing was written"


@pytest.fixture
def write_policy(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "show", lambda _: {})
    monkeypatch.setattr(cgroups, "unsupported", str)
    monkeypatch.setattr(engines, "named_bridges", list)

    def write(endpoint, **spec):
        name = "app" if endpoint else "host"
        text = document("Endpoint", name, **endpoint)
        text += document("EgressPolicy", name, endpointSelector={"matchLabels": {"app": name}}, **spec)
        (tmp_path / POLICIES).mkdir(parents=True, exist_ok=True)
        (tmp_path / POLICIES / "mine.yaml").write_text(text)
        if not (tmp_path / SETTINGS).exists():
            (tmp_path / SETTINGS).write_text("upstream: {servers: [10.0.0.1]}\n")

    return write


@pytest.mark.parametrize(
    ("spec", "is_stopped"),
    [
        pytest.param(RESTRICTING, True, id="all entries have a set"),
        pytest.param({"allow": [], "set": SET}, True, id="the policy has a set"),
        pytest.param({"allow": [WITH_SET, "b.test"], "resolve": ["*"]}, True, id="a recipe of 0.5.0"),
        pytest.param({"allow": [WITH_SET, "b.test"]}, False, id="meant for our firewall"),
        pytest.param({"allow": ["a.test"], "resolve": ["*"]}, False, id="no set"),
        pytest.param({**RESTRICTING, "mode": "audit"}, False, id="audited"),
        pytest.param({**RESTRICTING, "mode": "sets"}, False, id="it only fills sets"),
    ],
)
def test_only_a_policy_that_restricts_through_the_users_rules_stops_it(run, write_policy, spec, is_stopped):
    write_policy(ON_LAN, **spec)
    assert (STOPPED if is_stopped else "Next") in run("router")


@pytest.mark.parametrize(
    ("first", "endpoint", "use", "is_stopped"),
    [
        ("", HOST, "host", True),
        ("", HOST, "sets", False),
        ("", HOST, "dyndns", False),
        ("", HOST, "router", False),
        ("", ELSEWHERE, "router", True),
        ("", USER, "router", False),
        ("", ON_LAN, "host", False),
        ("", ON_LAN, "docker", False),
        ("", ON_DOCKER0, "docker", True),
        ("host", HOST, "user nobody", False),
        ("docker", ON_DOCKER0, "docker", False),
        ("router", ON_LAN, "router", False),
        ("router", ON_LAN, "router --inside docker0", False),
        ("router", ON_DOCKER0, "router --inside docker0", True),
    ],
)
def test_only_an_endpoint_that_would_be_newly_filtered_stops_it(
    run, write_policy, first, endpoint, use, is_stopped
):
    if first:
        run(first)
    write_policy(endpoint, **RESTRICTING)
    assert (STOPPED if is_stopped else "Next") in run(use)


@pytest.mark.parametrize(("endpoint", "use"), [(HOST, "host"), (ON_LAN, "router")])
def test_init_sets_is_the_advice_only_for_the_host(run, write_policy, endpoint, use):
    write_policy(endpoint, **RESTRICTING)
    assert ("run `dnsproxy init sets` instead" in run(use)) == (use == "host")


def test_init_sets_stops_for_an_endpoint_of_a_user(run, write_policy):
    write_policy(USER, allow=["a.test"])
    assert "filters programs of this machine already" in run("sets")
