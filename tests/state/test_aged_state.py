"""A week's state opens whole after SIGKILL, whether this version or 0.4.0 has written it or reads it."""

import lzma
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest
from helpers.patience import PATIENCE

HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def code(tmp_path_factory):
    release = tmp_path_factory.mktemp("release")
    archive = HERE.parent / "releases/59c5214/source.tar.xz"
    # A minimal system has no program xz.
    subprocess.run(["tar", "-xC", release], input=lzma.decompress(archive.read_bytes()), check=True)
    return {"0.4.0": release, "ours": HERE.parents[1]}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("writer", "reader", "seed"),
    [("0.4.0", "ours", 0), ("ours", "0.4.0", 1), *(("ours", "ours", seed) for seed in range(2, 6))],
)
def test_an_aged_state_opens_whole_after_sigkill(code, tmp_path, writer, reader, seed):
    def start(version, job):
        command = [sys.executable, HERE / "aging.py", job, tmp_path / "state"]
        environment = os.environ | {"PYTHONPATH": str(code[version])}
        return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)

    with start(writer, "age") as process:
        module = process.stdout.readline()
        time.sleep(random.Random(seed).random() ** 4 / 10)  # Any moment must do.
        process.kill()
    assert module.startswith(str(code[writer]))
    with start(reader, "check") as process:
        assert process.wait(PATIENCE) == 0
