"""The files that the next boot needs are on the disk when their writers return."""

import os

import pytest

from dnsproxy import config
from dnsproxy.daemon.firewall import boot


@pytest.fixture
def synced(monkeypatch):
    inodes = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: inodes.append(os.fstat(descriptor).st_ino))
    return inodes


def test_the_settings_for_the_boot(tmp_path, synced):
    boot.record(config.read(f"firewall: {{host: true}}\nstate: {{directory: {tmp_path}}}", "dnsproxy.yaml"))
    assert synced == [(tmp_path / boot.FILE).stat().st_ino, tmp_path.stat().st_ino]
