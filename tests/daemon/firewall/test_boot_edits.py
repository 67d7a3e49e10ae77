"""Root judges the policy files by the service's copies before it saves the rules of a boot."""

import asyncio
import json
import os

import pytest
import yaml
from helpers.router.home import document, native

from dnsproxy import config
from dnsproxy.daemon import last_machines, last_rules
from dnsproxy.daemon.firewall import boot

TV = document("Endpoint", "tv", addresses=["10.0.0.5"]) + native("tv", "tv.test")
REST = document("Endpoint", "everybody", addresses=["0.0.0.0/0"])
JOB = native("job", "job.test")


@pytest.fixture
def settings(tmp_path, monkeypatch):
    """The daemon has run with a policy for the television, and with one for a job."""
    monkeypatch.setattr(boot, "RULES", tmp_path / "rules")
    values = {"firewall": {"inside": ["br0"]}, "state": {"directory": str(tmp_path)}}
    settings = config.read(json.dumps(values), str(tmp_path / "dnsproxy.yaml"))
    settings.policy.directory.mkdir()
    (settings.policy.directory / "tv.yaml").write_text(TV)
    (settings.policy.directory / "rest.yaml").write_text(REST + JOB)
    asyncio.run(last_rules.RuleRecorder(settings, last_rules.load_files(settings)).flush())
    return settings


@pytest.mark.parametrize("is_timed", [False, True])
@pytest.mark.parametrize("text", [REST, REST + JOB.replace("app: job", "app: jbo")], ids=["cut", "typo"])
def test_an_edit_that_the_daemon_refuses_frees_no_added_endpoint(settings, tmp_path, text, is_timed):
    job = json.dumps(yaml.safe_load(document("Endpoint", "job", addresses=["10.0.0.9"])))
    last_machines.store(tmp_path, last_machines.KnownMachines({}, {job: is_timed}))
    boot.save(settings)
    before = boot.saved_files()
    assert "10.0.0.9" in "".join(before.values())

    (settings.policy.directory / "rest.yaml").write_text(text)
    boot.save(settings)
    assert boot.saved_files() == before

    (settings.policy.directory / "rest.yaml").unlink()
    boot.save(settings)
    assert boot.saved_files() != before


@pytest.mark.parametrize("other", [REST + JOB, "kind: ["], ids=["valid", "faulty"])
def test_a_boot_closes_the_device_that_has_replaced_another(settings, other):
    boot.save(settings)
    (settings.policy.directory / "tv.yaml").write_text(TV.replace("10.0.0.5", "10.0.0.77"))
    (settings.policy.directory / "rest.yaml").write_text(other)
    boot.save(settings)
    assert "10.0.0.77" in "".join(boot.saved_files().values())


def test_a_forged_endpoint_with_units_opens_no_gate(settings, tmp_path):
    boot.save(settings)
    before = boot.saved_files()
    forged = json.dumps(yaml.safe_load(document("Endpoint", "web", units=["web.service"])))
    last_machines.store(tmp_path, last_machines.KnownMachines({}, {forged: False}))
    boot.save(settings)
    assert boot.saved_files() == before


@pytest.mark.parametrize("damage", ["no row", "deep", "no file name", "huge", "pipe"])
def test_a_damaged_copy_of_the_policies_is_ignored(settings, tmp_path, damage):
    copy = tmp_path / last_rules.FILE
    header, *rows = copy.read_text().splitlines()
    match damage:
        case "no row":
            copy.write_text(f"{header}\n[]\n")
        case "deep":
            copy.write_text("[" * 100_000)
        case "no file name":
            copy.write_text("\n".join([header, *(json.dumps(json.loads(r) | {"file": None}) for r in rows)]))
        case "huge":
            os.truncate(copy, 1 << 40)
        case "pipe":
            copy.unlink()
            os.mkfifo(copy)
    (settings.policy.directory / "tv.yaml").write_text(TV.replace("10.0.0.5", "10.0.0.6"))
    boot.save(settings)
    assert "10.0.0.6" in "".join(boot.saved_files().values())
