"""An entry with a check of server names is an error where it could open nothing: in a sidecar."""

import pytest

from dnsproxy import config
from dnsproxy.errors import DocumentError
from dnsproxy.sources.files import load_documents

POLICY = """\
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: names}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  allow:
    - ENTRY
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setenv("DNSPROXY_IMAGE", "1")

    def load(entry, settings=""):
        (tmp_path / "names.yaml").write_text(POLICY.replace("ENTRY", entry))
        return load_documents(config.read(f"policy: {{directory: '{tmp_path}'}}\n{settings}", "settings"))

    return load


@pytest.mark.parametrize("entry", ["example.org:443/TLS", "example.org:80/HTTP"])
def test_a_check_is_an_error_in_a_sidecar_and_nowhere_else(load, monkeypatch, entry):
    with pytest.raises(DocumentError, match=r"names.yaml:7:.*cannot check server names"):
        load(entry)
    load(entry, "firewall: {host: true}")
    load(entry, "listen: ['192.0.2.1:53']")  # The image filters names for a network.
    monkeypatch.delenv("DNSPROXY_IMAGE")
    load(entry)


def test_a_plain_port_and_an_entry_for_a_set_of_the_user_pass(load):
    load("example.org:443/TCP")
    load('{name: example.org, ports: [443/TLS], set: "4#inet#allowlist#allowed4"}')
    load('example.org:443/TLS\n  set: "4#inet#allowlist#allowed4"')
