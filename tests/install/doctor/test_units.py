"""What `dnsproxy doctor` says about the units and the saved rules. system/test_boot.py follows its advice."""

import json
from pathlib import Path

import pytest

from dnsproxy.daemon.firewall import boot
from dnsproxy.install import installed, service, setups
from dnsproxy.install.doctor import units

RELEASED = json.loads((Path(__file__).parents[2] / "releases/3185caf/init.json").read_text())["host"]
CURRENT = RELEASED | setups.proxy_units(setups.installed_program())
POLICY = f"{setups.POLICIES}/audit.yaml"


@pytest.fixture
def fixes(tmp_path, monkeypatch):
    def find(files):
        for path, text in files.items():
            (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / path).write_text(text)
        return [finding.fix for finding in units.problems(installed.find(tmp_path))]

    monkeypatch.setattr(boot, "RULES", tmp_path / "rules")
    monkeypatch.setattr(service, "finds_nft", lambda: True)
    monkeypatch.setattr(service, "show", lambda _: {"UnitFileState": "enabled"})
    return find


def test_outdated_units_are_named(fixes):
    assert fixes(RELEASED) == ["run `dnsproxy init host`, and the steps that it prints"] * 2
    assert fixes(CURRENT) == []
    assert fixes({setups.BOOT_UNIT: CURRENT[setups.BOOT_UNIT] + "# Mine.\n"}) == []


def test_each_reason_for_an_open_boot_is_named(fixes, tmp_path, monkeypatch):
    settings = {"firewall": {"host": True}, "policy": {"directory": str(tmp_path / setups.POLICIES)}}
    audited = CURRENT | {setups.SETTINGS: json.dumps(settings)}
    assert fixes(audited) == []
    closed = audited | {POLICY: CURRENT[POLICY].replace("mode: audit", "")}
    assert fixes(closed) == ["dnsproxy firewall save"]
    boot.save(installed.find(tmp_path).settings)
    assert fixes(closed) == []
    monkeypatch.setattr(service, "finds_nft", lambda: False)
    monkeypatch.setattr(service, "show", lambda _: {"UnitFileState": "disabled"})
    assert fixes(closed) == ["systemctl enable dnsproxy-boot", "install the package nftables"]


def test_the_fix_for_a_single_service_does_not_restrict_the_host(fixes):
    endpoint = "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: web}, spec: {units: [a.service]}}"
    files = {setups.SETTINGS: "firewall: {units: true}", f"{setups.POLICIES}/web.yaml": endpoint}
    assert set(fixes(RELEASED | files)) == {
        "run `dnsproxy init unit a.service`, and the steps that it prints"
    }
