"""config/kubernetes/kubectl-dnsproxy, with a kubectl that prints prepared answers."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

PLUGIN = Path(__file__).parents[1] / "config/kubernetes/kubectl-dnsproxy"
KUBECTL = """#!/bin/sh
case "$1 $2" in
    "get pod") [ -n "$POD" ] && printf %s "$POD" ;;
    "get pods") printf %s "$AGENTS" ;;
    *) echo "$@" ;;
esac
"""


@pytest.fixture
def plugin(tmp_path):
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)

    def run(*arguments, pod="shop n1 ", agents="system agent true\n"):
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "POD": pod, "AGENTS": agents}
        return subprocess.run(
            [PLUGIN, *arguments], env=variables, capture_output=True, text=True, check=False
        )

    return run


@pytest.mark.parametrize(
    ("old", "new", "asked"), [("true", "true", "new"), ("true", "false", "old"), ("false", "false", "new")]
)
def test_in_an_upgrade_the_newest_agent_that_has_started_is_asked(plugin, old, new, asked):
    done = plugin("web", "why", agents=f"system old {old}\nsystem new {new}\n")
    assert done.stdout == f"exec --namespace system {asked} -- dnsproxy why --endpoint shop/web\n"


def test_a_node_without_an_agent_is_named(plugin):
    done = plugin("web", "why", agents="")
    assert (done.returncode, done.stderr) == (4, "no agent runs on the node of shop/web (n1)\n")


def test_a_pod_in_the_network_of_its_node_has_only_a_status(plugin):
    done = plugin("web", "why", pod="shop n1 true")
    assert (done.returncode, done.stdout) == (2, "")
    assert "shop/web uses hostNetwork" in done.stderr
    assert plugin("web", "status", pod="shop n1 true").stdout.endswith("-- dnsproxy status\n")


def test_a_command_before_the_pod_shows_the_usage(plugin):
    done = plugin("why", "web", pod="")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("usage: kubectl dnsproxy [NAMESPACE/]POD ")
