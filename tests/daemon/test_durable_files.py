"""The files that the next boot needs are on the disk when their writers return."""

import os

import pytest

from dnsproxy import config
from dnsproxy.daemon.closing import boot
from dnsproxy.kube import cni_gate


@pytest.fixture
def synced(monkeypatch):
    inodes = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: inodes.append(os.fstat(descriptor).st_ino))
    return inodes


def test_the_settings_for_the_boot(tmp_path, synced):
    boot.record(config.read(f"firewall: {{host: true}}\nstate: {{directory: {tmp_path}}}", "dnsproxy.yaml"))
    assert synced == [(tmp_path / boot.FILE).stat().st_ino, tmp_path.stat().st_ino]


def test_the_cni_plugin(tmp_path, synced, monkeypatch):
    monkeypatch.setattr(cni_gate, "OPENED", tmp_path / "opened")
    monkeypatch.setattr(cni_gate, "WANTED", tmp_path / "wanted")
    cni_gate.Gate(tmp_path, tmp_path, tmp_path, tmp_path).open()
    assert synced == [(tmp_path / cni_gate.PLUGIN).stat().st_ino, tmp_path.stat().st_ino]
