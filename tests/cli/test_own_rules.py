"""What commands say about the rules of `init sets`."""

import subprocess
from types import SimpleNamespace

import pytest

from dnsproxy.cli import client
from dnsproxy.daemon.firewall import firewall
from dnsproxy.daemon.firewall.boot import SETS_DROP_IN
from dnsproxy.errors import DnsproxyError, NetworkError
from dnsproxy.install import service, sets_setup, switching
from dnsproxy.install.doctor import checks


def test_doctor_warns_of_a_flush_that_would_delete_them(tmp_path, monkeypatch):
    def findings_with(file, text=""):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
        return list(checks.units(case))

    case = checks.Case(tmp_path, None)
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    assert not findings_with(SETS_DROP_IN)
    assert not findings_with(sets_setup.RULES, "table inet allowlist {}\n")
    assert not findings_with("etc/nftables.conf", "flush ruleset\n")
    (finding,) = findings_with("etc/systemd/system/multi-user.target.wants/dnsproxy-rules.service")
    assert finding.severity == "warning"
    command, file = finding.fix.split(" >>/")
    added = subprocess.check_output(["sh", "-c", command], text=True)
    assert not findings_with(file, f"flush ruleset\n{added}")


def test_firewall_off_says_that_they_stay(dnsproxy, tmp_path, monkeypatch):
    (tmp_path / "settings.yaml").write_text("upstream: {servers: [192.0.2.53]}")
    monkeypatch.setattr(firewall, "remove", lambda settings: True)
    monkeypatch.setattr(service, "show", lambda unit: {})
    monkeypatch.setattr(sets_setup, "is_set_up", lambda root: True)
    monkeypatch.setattr(sets_setup, "installed_sets", lambda _: {"4#inet#filter#allowed4": "names.yaml"})
    _, out, _ = dnsproxy("firewall", "off", "--config", tmp_path / "settings.yaml")
    assert "nothing is restricted" not in out
    assert "the table inet filter" in out
    assert "dnsproxy init sets --undo" in out


@pytest.mark.parametrize(
    ("finding", "says_on", "says_load"),
    [
        (("flood", "warning"), True, False),
        (("sets-unused", "critical"), False, True),
        (("sets-unused", "warning"), False, False),  # in an audit
        (("rules-open", "critical"), False, True),
        (("rules-unknown", "note"), False, False),
        (None, False, False),
    ],
)
def test_firewall_on_claims_only_what_the_daemon_finds(dnsproxy, monkeypatch, finding, says_on, says_load):
    def get(_path):
        if finding is None:
            raise NetworkError("no answer")
        return {"findings": [{"code": finding[0], "severity": finding[1], "message": "it is so"}]}

    monkeypatch.setattr(client, "connect", lambda *_: SimpleNamespace(get=get))
    for name in "require_root", "is_daemon_running", "_daemon_follows", "forget_denials":
        monkeypatch.setattr(switching, name, lambda *_, **__: True)
    monkeypatch.setattr(switching, "switch", SimpleNamespace(is_off=lambda: True, clear=lambda: None))
    monkeypatch.setattr(switching.boot, "save", lambda settings: None)
    monkeypatch.setattr(switching.inputs, "settings", lambda file: None)
    monkeypatch.setattr(sets_setup, "is_set_up", lambda root: True)
    monkeypatch.setattr(sets_setup, "installed_sets", lambda _: {"4#inet#filter#allowed4": "names.yaml"})
    code, out, _ = dnsproxy("firewall", "on")
    assert (code, "switched on again" in out, "load them" in out) == (0, says_on, says_load)


@pytest.mark.parametrize(
    ("sets", "loads_our_file", "names_table"),
    [
        (sets_setup.SETS, True, False),
        ({*sets_setup.SETS, "4#inet#mine#mail"}, True, True),
        ({"4#inet#mine#mail"}, False, True),  # The unit is left over, and its sets would stay empty.
        ((), False, False),
        (None, True, False),  # The policies have an error.
    ],
)
def test_all_rules_of_the_host_are_loaded_again(tmp_path, monkeypatch, sets, loads_our_file, names_table):
    def installed_sets(_installation):
        if sets is None:
            raise DnsproxyError("names.yaml has an error")
        return dict.fromkeys(sets, "names.yaml")

    (tmp_path / sets_setup.RULES_UNIT).parent.mkdir(parents=True)
    (tmp_path / sets_setup.RULES_UNIT).touch()
    monkeypatch.setattr(sets_setup, "installed_sets", installed_sets)
    said = "\n".join(sets_setup.how_to_load(tmp_path))
    assert (sets_setup.RELOAD_RULES in said, "inet mine" in said) == (loads_our_file, names_table)


@pytest.mark.parametrize(
    ("state", "restarts", "lifts", "stops"),
    [
        ("active", "5", False, False),
        ("activating", "0", False, False),
        ("activating", "1", False, False),
        ("activating", "2", True, True),
        ("failed", "0", True, False),
        ("inactive", "0", True, False),
    ],
)
def test_the_redirect_of_an_audit_goes_with_a_dead_daemon(
    tmp_path, monkeypatch, state, restarts, lifts, stops
):
    (tmp_path / sets_setup.RULES_UNIT).parent.mkdir(parents=True)
    (tmp_path / sets_setup.RULES_UNIT).touch()
    units = {"dnsproxy.service": {"ActiveState": state, "NRestarts": restarts}}
    monkeypatch.setattr(service, "show", lambda name: units.get(name, {}))
    monkeypatch.setattr(sets_setup, "_nft", lambda *_: "type nat hook output priority -100")
    said = "\n".join(sets_setup.how_to_lift(tmp_path))
    assert ("delete table" in said, "systemctl stop" in said) == (lifts, stops)
