"""What commands say about the rules of `init sets`."""

import subprocess

from dnsproxy.daemon.closing.boot import SETS_DROP_IN
from dnsproxy.daemon.plane import firewall
from dnsproxy.doctor import checks
from dnsproxy.install import service, sets_setup


def test_doctor_warns_of_a_flush_that_would_delete_them(tmp_path, monkeypatch):
    def findings_with(file, text=""):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
        return list(checks.units(case))

    case = checks.Case(tmp_path, None)
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    assert not findings_with(SETS_DROP_IN)
    assert not findings_with("etc/nftables.conf", "flush ruleset\n")
    (finding,) = findings_with("etc/systemd/system/multi-user.target.wants/dnsproxy-rules.service")
    assert finding.result == "warn"
    command, file = finding.hint.split(" >>/")
    added = subprocess.check_output(["sh", "-c", command], text=True)
    assert not findings_with(file, f"flush ruleset\n{added}")


def test_firewall_off_says_that_they_stay(dnsproxy, tmp_path, monkeypatch):
    (tmp_path / "settings.yaml").write_text("upstream: {servers: [192.0.2.53]}")
    monkeypatch.setattr(firewall, "remove", lambda settings: True)
    monkeypatch.setattr(service, "show", lambda unit: {})
    monkeypatch.setattr(sets_setup, "way_out", lambda root: ["nft delete table inet allowlist"])
    _, out, _ = dnsproxy("firewall", "off", "--config", tmp_path / "settings.yaml")
    assert "nothing is restricted" not in out
    assert "nft delete table inet allowlist" in out
