"""The examples of docs/python.md run from an installed wheel, and pass mypy there."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.netns import network_namespace

ROOT = Path(__file__).parents[2]
BLOCKS = re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / "docs/python.md").read_text(), re.MULTILINE | re.DOTALL)
# The block after a program is its output.
EXAMPLES = [(code, BLOCKS[at + 1][1]) for at, (language, code) in enumerate(BLOCKS) if language == "python"]
NETWORK = "ip link set lo up; ip link add br0 up type bridge; ip address add 10.0.0.1/24 dev br0"
MISTAKES = """
import dnsproxy

dnsproxy.Policies.from_text("").verdict("example.com", "443", endpoint="host")
dnsproxy.serv
"""


def run(*command, cwd=None, check=True):
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=600, check=False)
    assert not (check and done.returncode), done.stdout + done.stderr
    return done


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    folder = tmp_path_factory.mktemp("installed")
    python, wheels = folder / "venv/bin/python", folder / "wheels"
    run(sys.executable, "-m", "venv", "--without-pip", folder / "venv")
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", wheels, ROOT)
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", *wheels.iterdir())
    return python


@pytest.mark.parametrize(("code", "output"), EXAMPLES, ids=range(len(EXAMPLES)))
def test_an_example_prints_what_the_page_says(python, tmp_path, code, output):
    (tmp_path / "policies.d").mkdir()
    short_form, long_form = (text for language, text in BLOCKS if language == "yaml")
    (tmp_path / "policies.d/ci.yaml").write_text(short_form)
    (tmp_path / "jobs.yaml").write_text(long_form)
    (tmp_path / "example.zone").write_text(next(text for _, text in BLOCKS if text.startswith("$ORIGIN")))
    with network_namespace():
        run("sh", "-ec", NETWORK)
        done = run(python, "-I", "-W", "error", "-c", code, cwd=tmp_path)
    assert (done.stdout, done.stderr) == (output, "")


def test_mypy_accepts_the_examples_and_finds_mistakes(python, tmp_path):
    for number, (code, _) in enumerate(EXAMPLES):
        (tmp_path / f"example{number}.py").write_text(code)
    (tmp_path / "mistakes.py").write_text(MISTAKES)
    mypy = sys.executable, "-m", "mypy", "--strict", "--config-file=", "--python-executable", python, "."
    report = run(*mypy, cwd=tmp_path, check=False).stdout
    assert re.findall(r"(?m)^(\S+): error", report) == ["mistakes.py:4", "mistakes.py:5"], report
    assert f"checked {len(EXAMPLES) + 1} source files" in report
