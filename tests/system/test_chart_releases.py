"""Values and patches that were written for the chart of a release work with today's chart."""

import pytest
import yaml
from releases.scenario import HERE
from system.box import require, run
from system.pods import TREE
from system.released import released_chart

CHART = TREE / "config/helm/dnsproxy"
RELEASES = sorted(path.parent.name for path in HERE.glob("*/chart.tar.xz"))
SWITCHES = "controller.enabled", "agent.closedAtBoot", "agent.taintNodes", "monitoring.podMonitor"
# 0.4.0 has raised the agent's CPU request and renamed the volume `settings`, and its users rely on that.
BEFORE_0_4_0 = "c437d6b", "3185caf"


def flattened(values, prefix=""):
    found = {}
    for key, value in values.items():
        if isinstance(value, dict) and value:
            found |= flattened(value, f"{prefix}{key}.")
        else:
            found[prefix + key] = value
    return found


def default_values(chart):
    return flattened(yaml.safe_load((chart / "values.yaml").read_text()))


def rendered(chart, *options):
    require("helm")
    return list(filter(None, yaml.safe_load_all(run("helm", "template", chart, *options).stdout)))


def patched_names(chart, *options):
    """Return the names by which a patch finds a workload's containers and volumes."""
    names = set()
    for document in rendered(chart, "--no-hooks", *options):
        if document["kind"] not in ("DaemonSet", "Deployment"):
            continue
        pod = document["spec"]["template"]["spec"]
        for field in "containers", "initContainers", "volumes":
            for item in pod.get(field, ()):
                names.add((document["metadata"]["name"], field, item["name"]))
    return names


@pytest.mark.parametrize("release", RELEASES)
def test_each_value_keeps_its_default(release, tmp_path):
    released, today = default_values(released_chart(tmp_path, release)), default_values(CHART)
    if release in BEFORE_0_4_0:
        del released["agent.resources.requests.cpu"]
    assert {key: today.get(key) for key in released} == released


@pytest.mark.parametrize("release", RELEASES)
def test_containers_and_volumes_keep_their_names(release, tmp_path):
    chart = released_chart(tmp_path, release)
    options = [f"--set={key}=true" for key in SWITCHES if key in default_values(chart)]
    gone = patched_names(chart, *options) - patched_names(CHART, *options)
    expected = {"settings"} if release in BEFORE_0_4_0 else set()
    assert {name for _, _, name in gone} == expected


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ("{}", "100m"),
        ("{limits: {memory: 1Gi}}", "100m"),
        ("{limits: {cpu: 50m}}", "50m"),
        ("{limits: {cpu: 99m}}", "99m"),
        ("{limits: {cpu: 0.08}}", 0.08),
        ("{limits: {cpu: '0.05'}}", "0.05"),
        ("{limits: {cpu: 200m}}", "100m"),
        ("{limits: {cpu: 1}}", "100m"),
        ("{limits: {cpu: 80m}, requests: {cpu: 20m}}", "20m"),
        ("{limits: {cpu: 80m}, requests: null}", None),
        ("{limits: null}", "100m"),
    ],
)
def test_the_default_cpu_request_is_at_most_the_limit(resources, expected, tmp_path):
    values = tmp_path / "values.yaml"
    values.write_text(f"agent: {{resources: {resources}}}")
    (agents,) = (each for each in rendered(CHART, "--values", values) if each["kind"] == "DaemonSet")
    (container,) = agents["spec"]["template"]["spec"]["containers"]
    assert container["resources"].get("requests", {}).get("cpu") == expected
