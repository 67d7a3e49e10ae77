"""The demonstration as a user sees it: the whole of it, and interrupted."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from helpers import needs

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(180)]

DEMO = [sys.executable, "-m", "dnsproxy", "demo"]


@pytest.fixture
def environment(tmp_path):
    needs.programs("dig", "curl")
    return os.environ | {"TMPDIR": str(tmp_path), "PYTHONPATH": str(Path.cwd())}


def remains(directory: Path) -> list[str]:
    """What is left of a demonstration: files, and processes, all of which name its directory."""
    found = [str(path) for path in directory.iterdir()]
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            command = (process / "cmdline").read_bytes()
            if str(directory).encode() in command:
                found.append(f"{process.name} {command!r}")
    return found


def test_shows_everything_and_leaves_nothing(environment, tmp_path):
    """As a user without rights, where the kernel lets users make namespaces; else as root."""
    user = ["unshare", "--user", "--map-user=1000", "--map-group=1000", "--"]  # without rights
    allowed = subprocess.run([*user, "unshare", "--user", "--map-root-user", "--net", "true"], check=False)
    if allowed.returncode:
        done = subprocess.run([*user, *DEMO], env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 5
        assert "needs root, because this kernel does not let other users create namespaces" in done.stderr
        user = []
    done = subprocess.run([*user, *DEMO], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    lines = done.stdout.splitlines()
    assert [line[0] for line in lines if re.match(r"\d\. ", line)] == list("1234567")
    assert sum("\N{CHECK MARK}" in line for line in lines) == 11
    assert "\033" not in done.stdout
    assert len(lines) < 85
    assert not remains(tmp_path)


def test_after_ctrl_c_in_the_middle_nothing_is_left(environment, tmp_path):
    """The signal goes to the whole group, as a terminal sends it. For other signals see test_lab.py."""
    with subprocess.Popen(
        DEMO,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as demo:
        try:
            for line in demo.stdout:
                if line.startswith("1. "):  # the name server and the web servers run
                    break
            assert remains(tmp_path)
            os.killpg(demo.pid, signal.SIGINT)
            _, errors = demo.communicate(timeout=60)
        finally:
            demo.kill()
    assert (demo.returncode, errors) == (130, "")
    assert not remains(tmp_path)
