from __future__ import annotations

import pytest
from helpers.commands.program import free_port
from helpers.dyndns.web_server import authority, reply, serving

from dnsproxy import config
from dnsproxy.daemon import dyndns_once
from dnsproxy.errors import DocumentError

DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {{name: www}}
spec:
  fqdn: www.example.de
  ipAddress: 93.184.216.34
  endpoint: https://127.0.0.1:{port}/nic/update
  password: {{file: {folder}/password}}
"""


@pytest.fixture
def settings(tmp_path, monkeypatch):
    ca = authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", ca.cafile)
    (tmp_path / "password").write_text("geheim")
    (tmp_path / "policies").mkdir()
    found = config.read(
        "policy: {directory: policies}\nstate: {directory: state}\n", str(tmp_path / "c.yaml")
    )
    return found, ca.context


def write(folder, port):
    (folder / "policies" / "domain.yaml").write_text(DOMAIN.format(port=port, folder=folder))


async def test_a_dry_run_sends_nothing_a_run_sends_once_and_the_next_one_nothing(settings, tmp_path, capsys):
    given, context = settings
    async with serving(reply(200, "good 93.184.216.34"), context) as web:
        write(tmp_path, web.port)
        found = dyndns_once.load_domains(given)
        assert await dyndns_once._run(given, found, dry_run=True) == 1
        assert "would be sent: 93.184.216.34" in capsys.readouterr().out
        assert web.seen == []
        assert await dyndns_once._run(given, found, dry_run=False) == 0
        assert await dyndns_once._run(given, found, dry_run=False) == 0
        out = capsys.readouterr().out
        assert out.count("the record is up to date") == 2
        assert "good 93.184.216.34" in out
        assert len(web.seen) == 1


async def test_a_refusal_is_explained_and_no_success(settings, tmp_path, capsys):
    given, context = settings
    async with serving(reply(200, "notfqdn"), context) as web:
        write(tmp_path, web.port)
        assert await dyndns_once._run(given, dyndns_once.load_domains(given), dry_run=False) == 1
    assert "DynDNS is not enabled" in capsys.readouterr().out


async def test_after_a_corrected_password_it_says_when_to_try_again(settings, tmp_path, capsys):
    given, context = settings
    async with serving(reply(200, "badauth"), context) as web:
        write(tmp_path, web.port)
        for password in "wrong", "right":
            (tmp_path / "password").write_text(password)
            assert await dyndns_once._run(given, dyndns_once.load_domains(given), dry_run=False) == 1
    assert "too early for another update; try again after 20" in capsys.readouterr().out


@pytest.mark.parametrize(("has_enabled", "code"), [(True, 0), (False, 1)])
async def test_a_disabled_record_is_skipped(settings, tmp_path, capsys, has_enabled, code):
    given, context = settings
    async with serving(reply(200, "good 93.184.216.34"), context) as web:
        disabled = DOMAIN.replace("www", "old").format(port=web.port, folder=tmp_path) + "  enabled: false\n"
        (tmp_path / "policies" / "old.yaml").write_text(disabled)
        if has_enabled:
            write(tmp_path, web.port)
        assert await dyndns_once._run(given, dyndns_once.load_domains(given), dry_run=False) == code
    out = capsys.readouterr().out
    assert "skipped: old.example.de has `enabled: false`" in out
    assert "NOT UP TO DATE" not in out


@pytest.mark.parametrize("obstacle", ["closed port", "unknown certificate"])
async def test_a_provider_that_was_not_reached_is_not_quoted(
    settings, tmp_path, capsys, monkeypatch, obstacle
):
    given, context = settings
    monkeypatch.delenv("SSL_CERT_FILE")
    async with serving(reply(200, "good 93.184.216.34"), context) as web:
        write(tmp_path, free_port() if obstacle == "closed port" else web.port)
        assert await dyndns_once._run(given, dyndns_once.load_domains(given), dry_run=False) == 1
    out = capsys.readouterr().out
    assert "NOT UP TO DATE" in out
    assert "last reply" not in out
    assert "None" not in out


def test_a_host_needs_no_document(tmp_path):
    (domain,) = dyndns_once.described("www.example.de", tmp_path / "password").domains
    assert (domain.hostname, domain.password.kind) == ("www.example.de", "file")
    with pytest.raises(DocumentError, match="single label"):
        dyndns_once.described("localhost", None)


def test_the_user_name_may_differ_from_the_host():
    (domain,) = dyndns_once.described("www.example.de", None, "example.de").domains
    assert (domain.hostname, domain.username) == ("www.example.de", "example.de")
