"""What a removal tells the user. tests/system/test_package.py removes a real service."""

import pytest
from helpers.guides.sets_guide import ADMIT, block

from dnsproxy.errors import NetworkError
from dnsproxy.install import removal


@pytest.mark.parametrize(("policy", "warns"), [(block(ADMIT, "yaml"), True), ("", False), ("a: [", False)])
def test_it_warns_of_the_users_sets_that_stay_empty(tmp_path, monkeypatch, policy, warns):
    folder = tmp_path / "etc/dnsproxy/policies.d"
    folder.mkdir(parents=True)
    (folder / "admit.yaml").write_text(policy)
    (folder.parent / "dnsproxy.yaml").write_text("{}")
    monkeypatch.setattr(removal, "ROOT", tmp_path)
    monkeypatch.setattr(removal.service, "show", lambda unit: {})
    monkeypatch.setattr(removal, "_lift_firewall", lambda file: True)
    said = "\n".join(removal.retire())
    assert ("4#inet#admit#home4, 6#inet#admit#home6" in said) == warns
    assert "nothing is restricted" not in said


@pytest.mark.parametrize("is_running", [False, True])
def test_without_a_service_the_rules_of_a_run_by_hand_go_too(tmp_path, monkeypatch, is_running):
    def lift(file):
        if is_running:
            raise NetworkError("the daemon is running")
        return True

    monkeypatch.setattr(removal, "ROOT", tmp_path)
    monkeypatch.setattr(removal.service, "show", lambda unit: {})
    monkeypatch.setattr(removal.switching, "require_root", lambda: None)
    monkeypatch.setattr(removal, "systemctl", lambda *words: None)
    monkeypatch.setattr(removal, "_lift_firewall", lift)
    first, *_ = removal.uninstall()
    assert first.startswith("warning: the daemon is running" if is_running else "the firewall rules")
