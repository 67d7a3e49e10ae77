"""A week's state opens whole after SIGKILL, whichever version has written it."""

import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest
from helpers.patience import PATIENCE
from releases.scenario import HERE, LAST_RELEASE, extract

OURS = HERE.parents[1]

pytestmark = pytest.mark.exhaustive


def start(code, job, folder):
    command = [sys.executable, Path(__file__).with_name("aging.py"), job, folder / "state"]
    environment = os.environ | {"PYTHONPATH": str(code)}
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)


def age_and_kill(code, folder, seed):
    with start(code, "age", folder) as process:
        module = process.stdout.readline()
        time.sleep(random.Random(seed).random() ** 4 / 10)  # Any moment must do.
        process.kill()
    assert module.startswith(str(code))


def opens_whole(code, folder):
    with start(code, "check", folder) as process:
        return process.wait(PATIENCE) == 0


@pytest.mark.parametrize("seed", range(2, 6))
def test_an_aged_state_opens_whole_after_sigkill(tmp_path, seed):
    age_and_kill(OURS, tmp_path, seed)
    assert opens_whole(OURS, tmp_path)


def test_the_aged_state_of_a_killed_0_4_0_opens_whole(tmp_path):
    """The archive is what aging.py left behind when it ran with the code of that release."""
    extract(HERE / "59c5214/aged-state.tar.xz", tmp_path)
    assert opens_whole(OURS, tmp_path)


def test_the_last_release_opens_our_aged_state(tmp_path):
    extract(LAST_RELEASE.source, tmp_path)
    age_and_kill(OURS, tmp_path, seed=1)
    assert opens_whole(tmp_path, tmp_path)
