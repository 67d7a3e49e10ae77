"""The folder in which the daemon saves the rules of the dashboard."""

from pathlib import Path

import pytest

from dnsproxy import config
from dnsproxy.errors import DocumentError
from dnsproxy.sources import folder
from dnsproxy.sources.files import load_documents

ENDPOINT = "{{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {{name: {}}}, spec: {{addresses: [{}]}}}}"


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "policies.d").mkdir()
    (tmp_path / "policies.d/nas.yaml").write_text(ENDPOINT.format("nas", "10.0.0.1"))
    return config.read("policy: {saved: saved.d}", str(tmp_path / "dnsproxy.yaml"))


def names(settings):
    return {endpoint.name for endpoint in load_documents(settings).endpoints.endpoints}


def test_saved_files_are_in_force_beside_the_others(settings):
    assert names(settings) == {"host", "nas"}
    settings.policy.saved.mkdir()
    (settings.policy.saved / "tv.yaml").write_text(ENDPOINT.format("tv", "10.0.0.2"))
    assert names(settings) == {"host", "nas", "tv"}


@pytest.mark.parametrize("text", ["kind: Domain", "{kind: List, items: [{kind: Domain}]}", "[1]"])
def test_it_holds_only_what_the_dashboard_writes(settings, text):
    settings.policy.saved.mkdir()
    (settings.policy.saved / "a.yaml").write_text(f"{ENDPOINT.format('tv', '10.0.0.2')}\n---\n{text}")
    with pytest.raises(DocumentError, match="only Endpoint and EgressPolicy"):
        folder.configured(settings.policy)


def test_links_are_refused(settings):
    settings.policy.saved.mkdir()
    (settings.policy.saved / "a.yaml").symlink_to(settings.policy.directory / "nas.yaml")
    with pytest.raises(DocumentError, match="links are not allowed"):
        folder.configured(settings.policy)


def test_a_closed_folder_is_a_note_for_commands_and_an_error_for_the_daemon(settings, monkeypatch):
    def refuse(_):
        raise PermissionError

    monkeypatch.setattr(Path, "iterdir", refuse)
    assert "run this as root" in str(folder.configured(settings.policy).notes[0])
    with pytest.raises(DocumentError, match="run this as root"):
        load_documents(settings)
