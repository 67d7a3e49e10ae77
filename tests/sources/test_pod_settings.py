"""Which settings a pod of the shipped manifest gets from its template and its ConfigMap."""

from hashlib import sha256
from pathlib import Path

import pytest
import yaml

from dnsproxy.sources import inputs

MANIFEST = Path(__file__).parents[2] / "config/kubernetes/install.yaml"


def of_kind(kind):
    documents = yaml.safe_load_all(MANIFEST.read_text())
    return next(document for document in documents if document and document["kind"] == kind)


@pytest.fixture
def log_level_with(tmp_path, monkeypatch):
    """Return the log level of a pod with the manifest's template, for the data of a ConfigMap."""
    container, _gate = of_kind("DaemonSet")["spec"]["template"]["spec"]["containers"]
    for variable in container["env"]:
        monkeypatch.setenv(variable["name"], variable.get("value", ""))

    def read(data):
        for key, text in data.items():
            (tmp_path / key).write_text(text)
        return inputs.settings(tmp_path / "dnsproxy.yaml").log.level

    return read


def other_revision():
    """Return the data of the ConfigMap of a later revision, which `kubectl rollout undo` leaves in place."""
    text = of_kind("ConfigMap")["data"]["dnsproxy.yaml"] + "log: {level: error}"
    return {"dnsproxy.yaml": f"{text}\n", f"revision-{sha256(text.encode()).hexdigest()[:12]}": ""}


def test_the_template_wins_over_an_unedited_configmap(log_level_with):
    assert log_level_with(other_revision()) == "info"


def test_an_edited_configmap_wins(log_level_with):
    data = of_kind("ConfigMap")["data"]
    data["dnsproxy.yaml"] += "log: {level: debug}\n"
    assert log_level_with(data) == "debug"


def test_an_edited_configmap_wins_also_after_an_undo(log_level_with):
    data = other_revision()
    data["dnsproxy.yaml"] = data["dnsproxy.yaml"].replace("error", "debug")
    assert log_level_with(data) == "debug"


def test_a_replaced_configmap_wins(log_level_with):
    assert log_level_with({"dnsproxy.yaml": "log: {level: debug}\n"}) == "debug"
