"""What `check` and `doctor` say about units and users. system/test_units.py has them under real systemd."""

import json

import pytest

from dnsproxy.install import service
from dnsproxy.install.doctor import checks
from dnsproxy.linux import cgroups, nss, systemd, version
from dnsproxy.sources import units

DOCUMENTS = """
    apiVersion: dnsproxy/v1
    kind: Endpoint
    metadata: {name: web, labels: {app: web}}
    spec: {units: [nginx.service], users: [4242]}
    ---
    apiVersion: dnsproxy/v1
    kind: Endpoint
    metadata: {name: free}
    spec: {units: [cron.service]}
    ---
    apiVersion: dnsproxy/v1
    kind: EgressPolicy
    metadata: {name: web}
    spec: {endpointSelector: {matchLabels: {app: web}}, allow: [example.com]}
"""
SLICE = "system-dnsproxy-web.slice"


@pytest.fixture
def config(folder, write, monkeypatch):
    write(folder, "dnsproxy.yaml", "upstream: {servers: [192.0.2.53]}\nfirewall: {units: true}\n")
    write(folder, "policies.d/ci.yaml", DOCUMENTS)
    write(folder, "nsswitch.conf", "hosts: files dns\n")
    monkeypatch.setattr(nss, "NSSWITCH", folder / "nsswitch.conf")
    monkeypatch.setattr(nss, "NSCD_SETTINGS", folder / "nscd.conf")
    monkeypatch.setattr(units, "RESOLVED_FOLDER", folder)
    monkeypatch.setattr(cgroups, "root", lambda: folder)
    monkeypatch.setattr(version, "running", lambda: (6, 1))
    monkeypatch.setattr(service, "version", lambda: 252)
    monkeypatch.setattr(checks, "CHECKS", {name: checks.CHECKS[name] for name in ("settings", "services")})
    return folder / "dnsproxy.yaml"


@pytest.mark.parametrize(
    ("module", "function", "value", "message"),
    [
        (version, "running", (5, 10), "needs Linux 5.13"),
        (cgroups, "root", None, "needs cgroup v2"),
        (service, "version", 237, "needs systemd 238"),
    ],
)
def test_a_machine_that_cannot_do_it_is_refused(
    dnsproxy, config, monkeypatch, module, function, value, message
):
    assert dnsproxy("check", "--config", config)[0] == 0
    monkeypatch.setattr(module, function, lambda: value)
    code, _, said = dnsproxy("check", "--config", config)
    assert code == 3
    assert message in " ".join(said.split())
    code, said, _ = dnsproxy("doctor", "--config", config, "-o", "json")
    assert code == 1
    assert message in said


def test_doctor_names_each_way_around_without_a_daemon(dnsproxy, config, folder, write, monkeypatch):
    def findings():
        rows = json.loads(dnsproxy("doctor", "--config", config, "-o", "json")[1])
        return [(row["result"], row["message"], row["hint"]) for row in rows if row["check"] == "services"]

    shown = {"LoadState": ["loaded"], "Slice": [SLICE], "Requires": ["dnsproxy-gate@web.service"]}
    monkeypatch.setattr(systemd, "show", lambda *_: shown)
    ((result, message, _),) = findings()
    assert result == "ok"
    assert "root's rights, so anything started with `su`" in message
    shown["User"] = ["www-data"]
    assert findings() == [("ok", "default/web has no known way around its policy", "")]

    (folder / "system.slice/nginx.service").mkdir(parents=True)
    write(folder, "system.slice/nginx.service/cgroup.events", "populated 1\n")
    write(folder, "nsswitch.conf", "hosts: files resolve [!UNAVAIL=return] dns\n")
    outside, of_service, lookups = findings()
    assert outside == (
        "fail",
        f"default/web has nginx.service running outside {SLICE}",
        "run `systemctl restart nginx.service`",
    )
    assert of_service[0] == lookups[0] == "fail"
    assert "nginx.service, whose lookups go through nss-resolve" in of_service[1]
    assert "nsswitch.conf, run `dnsproxy init user 4242`" in lookups[2]

    shown.clear()
    monkeypatch.setattr(systemd, "is_running", lambda: True)
    result, message, hint = findings()[0]
    assert result == "warn"
    assert "not checked" in message
    assert "dnsproxy init unit nginx.service" in hint


def test_doctor_names_a_service_that_only_stands_for_others(dnsproxy, config, monkeypatch):
    shown = {
        "LoadState": ["loaded"],
        "Slice": [SLICE],
        "Requires": ["dnsproxy-gate@web.service"],
        "ExecStart": ["{ path=/bin/true ; argv[]=/bin/true ; ignore_errors=no }"],
        "ConsistsOf": ["nginx@one.service nginx@two.service"],
    }
    monkeypatch.setattr(systemd, "show", lambda *_: shown)
    code, said, _ = dnsproxy("doctor", "--config", config, "-o", "json")
    assert code == 1
    assert "lists nginx.service, which runs no program and only stands for nginx@.service" in said


@pytest.mark.parametrize(
    ("listed", "name", "is_found"),
    [
        ("backup.service", "backup.timer", True),
        ("echo@.service", "echo.socket", True),
        ("job@.service", "job@1.service", True),
        ("job@.service", "job@daily.timer", True),
        ("job@1.service", "job@2.service", False),
    ],
)
def test_commands_take_the_names_that_init_takes(dnsproxy, config, folder, write, listed, name, is_found):
    write(folder, "policies.d/ci.yaml", DOCUMENTS.replace("nginx.service", listed))
    _, said, _ = dnsproxy("why", "example.com", "-e", name, "--files", "--config", config)
    assert ("default/web" in said) == is_found
