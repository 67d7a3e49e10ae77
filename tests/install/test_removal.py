"""What a removal tells the user. tests/system/test_package.py removes a real service."""

import errno
import os

import pytest
from helpers.guides.sets_guide import ADMIT, block

from dnsproxy.errors import DnsproxyError, NetworkError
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


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A folder that stands for a machine without a service."""
    monkeypatch.setattr(removal, "ROOT", tmp_path)
    monkeypatch.setattr(removal.service, "show", lambda unit: {})
    monkeypatch.setattr(removal.switching, "require_root", lambda: None)
    monkeypatch.setattr(removal, "systemctl", lambda *words: None)
    monkeypatch.setattr(removal, "_lift_firewall", lambda file: False)
    return tmp_path


@pytest.mark.parametrize("is_running", [False, True])
def test_without_a_service_the_rules_of_a_run_by_hand_go_too(root, monkeypatch, is_running):
    def lift(file):
        if is_running:
            raise NetworkError("the daemon is running")
        return True

    monkeypatch.setattr(removal, "_lift_firewall", lift)
    first, *_ = removal.uninstall()
    assert first.startswith("warning: the daemon is running" if is_running else "the firewall rules")


def undeletable_state(root, monkeypatch, code):
    state, rmdir = root / "var/lib/dnsproxy", os.rmdir
    (state / "saved").mkdir(parents=True)

    def refuse_state(path, **options):
        if str(path) == str(state):
            raise OSError(code, os.strerror(code), path)
        rmdir(path, **options)

    monkeypatch.setattr(os, "rmdir", refuse_state)
    return state


def test_a_mount_point_is_emptied_and_the_removal_goes_on(root, monkeypatch):
    state, logs = undeletable_state(root, monkeypatch, errno.EBUSY), root / "var/log/dnsproxy"
    logs.mkdir(parents=True)
    assert f"emptied {state}, which is a mount point" in list(removal.uninstall())
    assert (list(state.iterdir()), logs.exists()) == ([], False)


def test_what_cannot_be_deleted_is_an_error(root, monkeypatch):
    undeletable_state(root, monkeypatch, errno.EROFS)
    with pytest.raises(DnsproxyError, match="var/lib/dnsproxy: Read-only file system"):
        list(removal.uninstall())
