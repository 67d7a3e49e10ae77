"""The commands of a user who may not read the service's folder."""

from pathlib import Path

import pytest
from helpers.users import as_ordinary_user

from dnsproxy.cli import client, domains
from dnsproxy.daemon import dyndns_once
from dnsproxy.errors import DocumentError


def test_the_usual_socket_needs_no_settings_but_named_settings_must_be_readable(tmp_path, monkeypatch):
    closed = tmp_path / "closed"
    closed.mkdir(0)
    monkeypatch.setattr(client, "DEFAULT_CONFIG", closed / "dnsproxy.yaml")

    def connect():
        with pytest.raises(DocumentError, match="Permission denied"):
            client.connect(None, closed / "other.yaml")
        return client.connect(None, closed / "dnsproxy.yaml").path

    assert as_ordinary_user(connect) == Path("/run/dnsproxy/admin.sock")
    closed.rmdir()


def test_a_single_update_of_dyndns_does_without_the_settings(tmp_path, monkeypatch):
    closed = tmp_path / "closed"
    closed.mkdir(0)
    (option,) = (option for option in domains.dyndns.params if option.name == "config")
    monkeypatch.setattr(option, "default", closed / "dnsproxy.yaml")
    monkeypatch.delenv("DNSPROXY_CONFIG", raising=False)
    monkeypatch.setenv("DYNDNS_PASSWORD", "hush")
    monkeypatch.setattr(dyndns_once, "run", lambda _, fqdn, *rest, **options: fqdn)
    words = ["--once", "--fqdn", "www.example.de"]
    assert as_ordinary_user(lambda: domains.dyndns.main(words, standalone_mode=False)) == "www.example.de"
    closed.rmdir()
