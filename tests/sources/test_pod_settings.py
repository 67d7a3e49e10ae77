"""Which settings a pod of the shipped manifests gets from its template and its ConfigMap."""

from pathlib import Path

import pytest
import yaml

from dnsproxy.sources import inputs

MANIFESTS = Path(__file__).parents[2] / "config/kubernetes"


def manifest(version, kind):
    documents = yaml.safe_load_all((MANIFESTS / f"install-{version}.yaml").read_text())
    return next(document for document in documents if document and document["kind"] == kind)


@pytest.fixture
def defaults_with(tmp_path, monkeypatch):
    """Return the `defaults` of a pod with the template of 0.5, for the data of a ConfigMap."""
    (container,) = manifest("0.5", "DaemonSet")["spec"]["template"]["spec"]["containers"]
    for variable in container["env"]:
        monkeypatch.setenv(variable["name"], variable.get("value", ""))

    def read(data):
        for key, text in data.items():
            (tmp_path / key).write_text(text)
        return inputs.settings(tmp_path / "dnsproxy.yaml").defaults

    return read


@pytest.mark.parametrize("revision", ["0.4", "0.5"])
def test_the_template_wins_over_an_unedited_configmap(defaults_with, revision):
    assert defaults_with(manifest(revision, "ConfigMap")["data"]) == "0.5.0"


@pytest.mark.parametrize("revision", ["0.4", "0.5"])
def test_an_edited_configmap_wins_also_after_an_undo(defaults_with, revision):
    data = manifest(revision, "ConfigMap")["data"]
    data["dnsproxy.yaml"] = data["dnsproxy.yaml"].replace(f"{revision}.0", "0.3.0")
    assert defaults_with(data) == "0.3.0"


def test_a_replaced_configmap_wins(defaults_with):
    assert defaults_with({"dnsproxy.yaml": "defaults: 0.3.0\n"}) == "0.3.0"
