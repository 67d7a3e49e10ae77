"""The state and the exit code of `status` while the user's rules do not restrict the host."""

import json

import pytest
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.home import connects, document
from helpers.router.host_with_sets import AUDIT, BARE, ENFORCED, RULES, SERVER, SETS, load, start

pytestmark = pytest.mark.kernel

OPENING = "insert rule inet allowlist output accept"
REMOVAL = "delete table inet allowlist"
UNCERTAIN = "table inet other { chain out { type filter hook output priority 5; meta random 1 drop; }; }"


@pytest.fixture
def host():
    with sites.site() as made, made.serve():
        made.router.route("default", SERVER)
        made.nsd(sites.ROOT_ZONE)
        yield made


def status(host):
    done = host.dnsproxy("status", "-o", "json", "--config", host.config, check=False)
    return json.loads(done.stdout)["state"], done.returncode


@pytest.mark.parametrize(("inside", "expected"), [([], ("sets only", 1)), (["client"], ("not enforcing", 1))])
def test_rules_that_are_open_or_gone(host, inside, expected):
    start(host, ENFORCED, RULES, inside)
    for change in OPENING, f"{REMOVAL}\n{SETS}", REMOVAL:
        load(host, change)
        assert connects(host.router, BARE)
        wait_for(lambda: status(host) == expected, change)
        assert host.admin("GET", "/readyz")["status"] == "ok"

    load(host, RULES)
    assert not connects(host.router, BARE)
    wait_for(lambda: status(host) == ("enforcing" if inside else "sets only", 0), "the restriction")


@pytest.mark.parametrize("inside", [[], ["client"]])
def test_doctor_fails_while_the_rules_are_open(host, inside):
    start(host, ENFORCED, f"{RULES}\n{OPENING}", inside)
    done = host.dnsproxy("doctor", "--config", host.config, check=False)
    assert "reach any address" in done.stdout
    assert done.returncode == 1, done.stdout


def test_doctor_lets_an_audited_host_that_only_follows_a_name_ask_any_server(host):
    entry = {"name": "home.example.com", "follow": True, "set": "4#inet#allowlist#allowed4"}
    selector = {"matchLabels": {"reserved:host": ""}}
    start(host, document("EgressPolicy", "admit", endpointSelector=selector, mode="audit", allow=[entry]))
    assert "may ask any DNS server" in host.dnsproxy("doctor", "--config", host.config).stdout


@pytest.mark.parametrize("inside", [[], ["client"]])
def test_missing_rules_count_even_if_another_table_cannot_be_judged(host, inside):
    start(host, ENFORCED, f"{SETS}; {UNCERTAIN}", inside)
    assert status(host) == ("not enforcing" if inside else "sets only", 1)


def test_init_sets_is_not_stopped_or_warned_by_what_its_next_steps_do(host):
    start(host, ENFORCED)
    (host.directory / "resolv.conf").write_text(f"nameserver {SERVER}\n")
    usual = host.dnsproxy("status", "--config", host.config, check=False)
    assert (usual.returncode, "`nameserver 127.0.0.1`" in usual.stdout) == (1, True)
    assert (
        "warning" not in host.dnsproxy("status", "--brief", "--before-rules", "--config", host.config).stdout
    )


def test_a_missing_table_is_one_error_that_names_the_policy(host):
    def errors():
        return [each for each in host.admin("GET", "/v1/status")["findings"] if each["severity"] == "error"]

    start(host, AUDIT)
    load(host, "flush ruleset")
    (error,) = wait_for(errors, "the error")
    assert error["message"].endswith("policy.yaml")
    host.router.run("sh", "-ec", error["fix"].split("`")[-2])
    wait_for(lambda: not errors(), "the repair")
