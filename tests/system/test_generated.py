"""Files that other programs read: the manifests are current, and the workflow is valid."""

import shutil
from pathlib import Path

from system.box import require, run

TREE = Path(__file__).parents[2]


def test_crds_and_plain_manifests_are_those_of_the_models_and_the_chart(tmp_path):
    require("helm")
    copy = shutil.copytree(TREE / "config", tmp_path / "config")
    run(TREE / "tools/manifests", copy)
    assert run("diff", "-ru", TREE / "config", copy, check=False).stdout == "", "run `make generate`"


def test_the_chart_refuses_a_misspelt_value_and_has_an_audit_switch():
    require("helm")
    render = "helm", "template", TREE / "config/helm/dnsproxy", "--set"
    assert "'audti'" in run(*render, "audti=true", check=False).stderr
    assert "enforcement: audit" in run(*render, "audit=true").stdout


def test_the_chart_refuses_a_tag_in_the_repository_but_not_a_port_or_a_digest():
    require("helm")
    render = "helm", "template", TREE / "config/helm/dnsproxy", "--set"
    assert "move it to image.tag" in run(*render, "image.repository=example.test/proxy:1", check=False).stderr
    for repository in ("example.test:5000/proxy", "example.test/proxy:1@sha256"):
        assert f'"{repository}:ab"' in run(*render, f"image.repository={repository},image.tag=ab").stdout


def test_the_workflows_are_valid():
    require("actionlint")
    assert run("actionlint", *TREE.glob(".github/workflows/*")).stdout == ""
