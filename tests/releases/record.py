"""Records the stored data and the code of a release: `cd tests && python -m releases.record COMMIT`."""

import gzip
import json
import lzma
import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from helpers.patience import PATIENCE
from releases.scenario import HERE, Daemon, with_preload

# These scripts run with the code of the release.
RECORDINGS = {
    "formats.py": "formats.json",
    "init_files.py": "init.json",
    "records.py": "records.json",
    "later_state.py": "state-formats.json",
    "later_files.py": "file-formats.json",
    "formats_of_0_6.py": "0.6-formats.json",
    "formats_of_0_7.py": "0.7-formats.json",
    "formats_of_0_8.py": "0.8-formats.json",
    "formats_of_0_9.py": "0.9-formats.json",
    "formats_of_0_10.py": "0.10-formats.json",
    "formats_of_0_13.py": "0.13-formats.json",
    "formats_of_0_14.py": "0.14-formats.json",
    "formats_of_0_15.py": "0.15-formats.json",
}


def run_script(script, checkout):
    """Return what a script prints with the package in `checkout`."""
    command = [sys.executable, "-m", f"releases.{Path(script).stem}"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (checkout, HERE.parent)))}
    return subprocess.check_output(command, cwd=checkout, env=environment, text=True, timeout=PATIENCE)


def record(commit, checkout, folder):
    archive = subprocess.check_output(["git", "archive", commit, "dnsproxy", "config"], cwd=HERE.parents[1])
    subprocess.run(["tar", "-xC", checkout], input=archive, check=True)
    release, daemon = HERE / commit, Daemon(folder, checkout, state=with_preload(folder))
    release.mkdir(exist_ok=True)
    # A checkout may lack the history, so the code and the chart are kept for the tests of an upgrade.
    for name, folder_in_git in (("source", "dnsproxy"), ("chart", "config/helm")):
        kept = subprocess.check_output(["git", "archive", commit, folder_in_git], cwd=HERE.parents[1])
        (release / f"{name}.tar.xz").write_bytes(lzma.compress(kept, preset=9))
    for script, recording in RECORDINGS.items():
        (release / recording).write_text(run_script(script, checkout))
    with daemon.running():
        daemon.live()
        state = {
            "time": round(time.time()),
            "provider": daemon.provider_port,
            "knowledge": daemon.knowledge(),
        }
    (release / "state.json").write_text(json.dumps(state, indent=2) + "\n")
    (release / "state.db.gz").write_bytes(gzip.compress((folder / "state" / "state.db").read_bytes()))


if __name__ == "__main__":
    with TemporaryDirectory() as checkout, TemporaryDirectory() as folder:
        record(sys.argv[1], Path(checkout), Path(folder))
