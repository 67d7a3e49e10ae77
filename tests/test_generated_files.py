"""The schemas and the references are those of today's models and help texts."""

import subprocess
import sys
from pathlib import Path

from helpers.patience import PATIENCE

TREE = Path(__file__).parent.parent


def test_no_generated_file_is_stale():
    command = [sys.executable, "-m", "tools.reference", "--check"]
    done = subprocess.run(command, cwd=TREE, capture_output=True, text=True, check=False, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
