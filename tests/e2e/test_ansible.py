"""The playbook in config/ansible, as docs/operations.md runs it, with the real Ansible and a real daemon."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest
import yaml
from helpers import needs
from helpers.guides.sets_guide import block
from helpers.router.home import BY_UPSTREAM, PROXY, ask, native
from helpers.router.home import home as make_home

pytestmark = [pytest.mark.kernel, pytest.mark.deep, pytest.mark.timeout(600)]

TREE = Path(__file__).parents[2]
PLAYBOOK = (TREE / "config/ansible/playbook.yaml").read_text()
PATHS = block("With Ansible", "yaml", TREE / "docs/operations.md")
WITH_STRICT_UMASK = "sh", "-c", 'umask 027 && exec "$@"', "sh"


def test_the_playbook_applies_a_change_once_and_stops_at_a_loss(tmp_path):
    needs.programs("ansible-playbook", "git", "rsync")
    with make_home() as home:
        playbook, paths = (text.replace("/etc/dnsproxy", str(home.directory)) for text in (PLAYBOOK, PATHS))
        (tmp_path / "playbook.yaml").write_text(playbook)
        home.configure(native("app", "old.test:443"))
        home.amend(**yaml.safe_load(paths))
        repository = shutil.copytree(home.policies, tmp_path / "repository")
        home.policies.rename(home.directory / "policies.d")
        settings = tmp_path / "dnsproxy.yaml"
        settings.write_text(home.config.read_text() + "# from Ansible\n")
        home.start()

        def commit(*entries):
            (repository / "policy.yaml").write_text(native("app", *entries))
            git = "git", "-C", str(repository), "-c", "user.name=Test", "-c", "user.email=test@example.com"
            for step in ("init",), ("add", "."), ("commit", "-m", "Change the policy"):
                home.router.run(*git, *step)

        def play(*options):
            environment = [
                f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}",
                f"HOME={tmp_path}",
                f"ANSIBLE_REMOTE_TEMP={tmp_path}/remote",
                f"DNSPROXY_CONFIG={home.config}",
                "LC_ALL=C.UTF-8",
            ]
            command = ["ansible-playbook", "-i", "localhost,", "-c", "local", f"{tmp_path}/playbook.yaml"]
            command += "-e", f"repository={repository} ansible_python_interpreter=/usr/bin/python3", *options
            done = home.router.run(
                *WITH_STRICT_UMASK, "env", *environment, *command, check=False, timeout=300
            )
            return done.stdout + done.stderr

        assert ask(home.app, "old.test", PROXY) == BY_UPSTREAM
        (repository / "lists").mkdir()
        (repository / "lists/names.txt").write_text("listed.test\n")
        commit("old.test:443", "new.test:443")
        assert re.search("changed=4 .* failed=0", output := play()), output
        assert ask(home.app, "new.test", PROXY) == BY_UPSTREAM
        installed = home.directory / "policies.d/lists"
        assert [path.stat().st_mode & 0o777 for path in (installed, installed / "names.txt")] == [
            0o755,
            0o644,
        ]
        assert re.search("changed=0 .* failed=0", output := play()), output

        commit("new.test:443")
        assert re.search("(?s)lost +old.test.*failed=1", output := play()), output
        assert ask(home.app, "old.test", PROXY) == BY_UPSTREAM
        assert "failed=0" in play("-e", "{accept: [0, 7, 8]}")
        assert ask(home.app, "old.test", PROXY) == "NXDOMAIN"

        settings.write_text("lisen: []\n")
        assert "did you mean 'listen'" in play()
        assert "lisen" not in home.config.read_text()
        home.assert_ends_well("operations.md")
