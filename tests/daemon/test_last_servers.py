"""The file with the servers that resolv.conf listed last."""

import json

import pytest

from dnsproxy.daemon import last_servers
from dnsproxy.daemon.last_servers import FILE, LastServers
from dnsproxy.linux.uplinks import Gateway

SERVERS = LastServers(("192.0.2.53", "2001:db8::53"), Gateway("192.0.2.1", "02:00:00:00:00:01"))


@pytest.mark.parametrize("servers", [SERVERS, SERVERS._replace(gateway=None)])
def test_they_are_read_back_and_written_only_when_they_change(tmp_path, servers):
    last_servers.store(tmp_path, servers)
    assert last_servers.load(tmp_path) == servers
    written = (tmp_path / FILE).stat().st_ino
    last_servers.store(tmp_path, servers)
    assert (tmp_path / FILE).stat().st_ino == written


def test_without_a_state_directory_there_are_none():
    last_servers.store(None, SERVERS)
    assert last_servers.load(None) == LastServers()


@pytest.mark.parametrize("damage", [{"version": 2}, {"addresses": ["a.test"]}, {"gateway": ["router", ""]}])
def test_a_file_that_cannot_be_trusted_has_none(tmp_path, damage):
    (tmp_path / FILE).write_text(json.dumps({"version": 1, **SERVERS._asdict(), **damage}))
    assert last_servers.load(tmp_path) == LastServers()


def test_a_failed_write_leaves_no_outdated_servers(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError("the disk is full")

    last_servers.store(tmp_path, SERVERS)
    monkeypatch.setattr(last_servers, "replace_file", fail)
    with pytest.raises(OSError, match="full"):
        last_servers.store(tmp_path, LastServers(("192.0.2.54",)))
    assert last_servers.load(tmp_path) == LastServers()
