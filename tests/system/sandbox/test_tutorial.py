"""All commands under "First steps" in docs/exec.md, in one shell of an ordinary user."""

import os
import re
import shutil
from pathlib import Path

from helpers.guides.sections import section
from helpers.sandbox.exec_host import USER, Host
from system.box import require, run

from dnsproxy.demo.lab import Lab

TREE = Path(__file__).parents[3]


def install(host, command):
    """Run the command in the user's own clone. It needs the package index, so it runs outside the lab."""
    clone = host.home / "clone"
    shutil.copytree(TREE / "dnsproxy", clone / "dnsproxy", ignore=shutil.ignore_patterns("__pycache__"))
    for name in "pyproject.toml", "README.md", "LICENSE":
        shutil.copy(TREE / name, clone)
    run("chown", "--recursive", f"--reference={host.home}", clone)
    environment = [f"--unset={name}" for name in os.environ if name.startswith(("XDG_", "PIPX_", "PYTHON"))]
    environment += f"HOME={host.home}", "PATH=/usr/bin:/bin", "PIP_NO_CACHE_DIR=1"
    run(*USER, "env", *environment, "sh", "-ec", command, cwd=clone, timeout=600)


def test_each_step_prints_what_the_tutorial_shows():
    require("pipx", "curl", "setpriv")
    page = section("exec.md", "First steps")
    (_, installation), *blocks = re.findall(r"```(sh|console)\n(.*?)```", page, re.DOTALL)
    script = ["exec 2>&1; export PATH=~/.local/bin:$PATH CURL_CA_BUNDLE=~/ca.pem"]
    shown = []
    for language, text in blocks:
        if language == "sh":
            script.append(text)
        else:
            command, *output = text.splitlines()
            script += ["echo ---", command.removeprefix("$ ")]
            shown += ["---", *output]

    with Lab() as lab:
        host = Host.with_account(lab)
        install(host, installation)
        assert host.must("bash", "-c", "\n".join(script)).splitlines() == shown
        assert not (host.home / "dnsproxy-tutorial").exists()
