"""The two versions of dnsproxy that the benchmark can run: this checkout, and the last release.

Each gets the settings that its own `init` writes, since a release may need some of them to behave as it does
for its users. The benchmark replaces only the sections that describe its own world.
"""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory

import yaml

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from releases.record import run_script
from releases.scenario import LAST_RELEASE, extract

TREE = Path(__file__).resolve().parents[1]


@dataclass
class Version:
    """The code of this checkout, or that in the `archive` of a release."""

    title: str
    archive: Path | None = None

    @cached_property
    def python(self) -> list[str]:
        """The command of a Python that imports this version, which is compiled like an installed one."""
        subprocess.run([sys.executable, "-m", "compileall", "-q", self._code / "dnsproxy"], check=True)
        return ["env", f"PYTHONPATH={self._code}", sys.executable, "-P"]

    def settings(self, use: str, **sections: object) -> dict[str, object]:
        """Return the settings that `dnsproxy init USE` writes, with some sections replaced."""
        return yaml.safe_load(self._files_of_init[use]["etc/dnsproxy/dnsproxy.yaml"]) | sections

    @cached_property
    def _files_of_init(self) -> dict[str, dict[str, str]]:
        return json.loads(run_script("init_files.py", self._code))

    @cached_property
    def _code(self) -> Path:
        if self.archive is None:
            return TREE
        self._unpacked = TemporaryDirectory(prefix="dnsproxy-release-")  # It is removed at the exit.
        extract(self.archive, self._unpacked.name)
        return Path(self._unpacked.name)


CHECKOUT = Version("dnsproxy")
RELEASE = Version(f"dnsproxy {LAST_RELEASE.version}", LAST_RELEASE.source)
