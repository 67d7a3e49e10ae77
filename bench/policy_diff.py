"""What `dnsproxy diff` costs for the home of aged.py: `python bench/policy_diff.py`, as root."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import count

from aged import SITES, Site, daemon_command
from aged_model import A, name_of, query
from page import print_table

WILDCARD = '"*.sites.aged.test:443/TCP"'
EDITS = {
    "one more name": f'{WILDCARD}, "new.test:443"',
    "all names are lost": '"new.test:443"',
    "a new list of 100,000 names": f'{WILDCARD}, {{"file": "names.txt", "ports": [443]}}',
}
_unused_numbers = count(10**7, 2)


def measure(site: Site) -> list[str]:
    """Run the command while a client asks for new names, each of which needs the server and the kernel."""
    command = [sys.executable, "-m", "dnsproxy", "diff", "new", "--config", "config.yaml"]
    daemon, children, longest = site.cpu(), sum(os.times()[2:4]), 0.0
    with subprocess.Popen(command, cwd=site.directory, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            began = time.monotonic()
            site.ask([(1, query(name_of(next(_unused_numbers)), A))])
            longest = max(longest, time.monotonic() - began)
            time.sleep(0.02)
    figures = site.cpu() - daemon, sum(os.times()[2:4]) - children, longest
    return [str(process.returncode), *(f"{figure:.2f}" for figure in figures)]


def main() -> None:
    """Print the table."""
    with ExitStack() as stack:
        site = Site(stack, SITES["home"])
        site.start(daemon_command(site))
        policy, new = (site.directory / "policy/all.yaml").read_text(), site.directory / "new"
        new.mkdir()
        (new / "names.txt").write_text("".join(f"n{number}.list.test\n" for number in range(100_000)))
        rows = []
        for label, entries in EDITS.items():
            (new / "all.yaml").write_text(policy.replace(WILDCARD, entries))
            rows.append([label, *measure(site)])
        site.process.kill()
    print_table(["`dnsproxy diff`", "exit code", "daemon, CPU s", "command, CPU s", "longest wait, s"], rows)


if __name__ == "__main__":
    main()
