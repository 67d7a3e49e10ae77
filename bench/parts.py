"""The measurements beside those of queries. Each is a script of its own that prints Markdown."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import page

if TYPE_CHECKING:
    from collections.abc import Iterable

HERE = Path(__file__).resolve().parent
ALL_FIGURES, MANUAL = HERE / "README.md", HERE.parent / "docs/performance.md"
MANUAL_SITUATIONS = "both are well", "both lose 3 %", "the first takes 300 ms"
NOT_MEASURED = "Not measured in this run."
PARTS = {  # the name of the script and of its section -> its arguments
    "waits": (),
    "encrypted": (),
    "changes": ("10", "1000"),
    "stalls": (),
    "shared_address": (),
    "firewall": (),
    "own_rules": (),
    "ending": (),
    "blocklist": (),
    "notes": (),
    "renewal": (),
    "idle": (),
    "aged": (),
    "aged_changes": (),
    "policy_diff": (),
    "width": (),
    "dashboard": (),
    "flood": (),
    "reload": (),
    "lists": (),
    "checks": (),
    "exec": (),
    "containers": ("docker",),
    "kubernetes": (),
    "controller": (),
}


def measure(names: Iterable[str], document: Path | None) -> list[str]:
    """Run the parts, print their results and write them into the document. Return those that failed."""
    environment = {**os.environ, "PYTHONPATH": str(HERE.parent / "tests")}  # for the engine and the cluster
    failed = []
    for name in names:
        print(f"\n## {name}\n", flush=True)
        command = [sys.executable, str(HERE / f"{name}.py"), *PARTS[name]]
        done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
        print(done.stdout, flush=True)
        if done.returncode:
            failed.append(name)
        if document is not None:
            # The figures of an earlier run must not stay among those of this one.
            page.fill(document, name, NOT_MEASURED if done.returncode else done.stdout)
            if name == "waits" and document.resolve() == ALL_FIGURES:
                page.fill(MANUAL, name, NOT_MEASURED if done.returncode else mean_waits(done.stdout))
    return failed


def mean_waits(table: str) -> str:
    """Shorten the table of `waits.py` for the manual: a few situations, and only the mean of each cell."""
    header, _, *rows = (line.strip("| ").split(" | ") for line in table.strip().splitlines())
    # A cell such as "162 / 5022 / 1.13, 2 failed" becomes "162, 2 failed".
    means = [[re.sub(r" / [\d.]+", "", cell.strip()) for cell in row] for row in rows]
    chosen = [row for row in means if row[0] in MANUAL_SITUATIONS]
    return "\n".join(page.table([title.strip() for title in header], chosen))
