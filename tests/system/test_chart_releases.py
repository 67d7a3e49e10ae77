"""Values and patches that were written for the chart of an earlier release work with today's chart."""

import pytest
import yaml
from releases.scenario import LAST_RELEASE, RELEASE_0_12
from system.box import require, run
from system.pods import TREE
from system.released import released_chart

from dnsproxy import __version__

CHART = TREE / "config/helm/dnsproxy"
DIGEST = "0a" * 32
SWITCHES = "controller.enabled", "agent.closedAtBoot", "agent.taintNodes", "monitoring.podMonitor"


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


def test_each_value_keeps_its_default(tmp_path):
    released, today = default_values(released_chart(LAST_RELEASE, tmp_path)), default_values(CHART)
    assert {key: today.get(key) for key in released} == released


@pytest.mark.parametrize("release", [RELEASE_0_12, LAST_RELEASE])
def test_containers_and_volumes_keep_their_names(tmp_path, release):
    options = [f"--set={key}=true" for key in SWITCHES]
    assert patched_names(released_chart(release, tmp_path), *options) <= patched_names(CHART, *options)


@pytest.mark.parametrize("version", ["", "0.2.0", "0.12.0"])
def test_agent_defaults_is_accepted_and_ignored(version):
    controller = "--set=controller.enabled=true"
    assert rendered(CHART, controller, f"--set=agent.defaults={version}") == rendered(CHART, controller)


@pytest.mark.parametrize(("value", "count"), [("null", 2), ("true", 2), ("false", 0)])
def test_only_false_leaves_out_the_roles_of_a_namespace(value, count):
    assert str(rendered(CHART, f"--set=aggregateRoles={value}")).count("aggregate-to-") == count


@pytest.mark.parametrize(
    "values",
    [
        "image.tag=0.2.0",
        "image.tag=0.9.0",
        "image.tag=0.12.0",
        "image.tag=0.12",
        "image.tag=v0.12.1-arm64",
        f"image.tag=0.12.0@sha256:{DIGEST}",
        f"image.repository=dnsproxy:0.12.0@sha256,image.tag={DIGEST}",
        "image.tag=0.12.0,agent.enabled=false,controller.enabled=true",
    ],
)
def test_an_image_up_to_0_12_is_refused(values):
    require("helm")
    done = run("helm", "template", CHART, f"--set={values}", check=False)
    assert done.returncode == 1
    assert "is too old for this chart" in done.stderr
    assert f"set image.tag to {__version__}, or remove it" in done.stderr


@pytest.mark.parametrize(
    "tag", ["0.13.0", "v0.20.1", "0.120.0", "1.0.12", "10.2.0", "latest", f"0.13.0@sha256:{DIGEST}"]
)
def test_other_images_are_accepted(tag):
    assert f"localhost/dnsproxy:{tag}" in str(rendered(CHART, f"--set=image.tag={tag}"))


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
    container, _gate = agents["spec"]["template"]["spec"]["containers"]
    assert container["resources"].get("requests", {}).get("cpu") == expected
