"""Lets another process run out of file descriptors."""

import subprocess
from contextlib import contextmanager

from helpers import needs


@contextmanager
def file_limit(pid, limit):
    """Lower the soft limit of open files for a while. Some builds of Python lack `resource.prlimit`."""
    needs.programs("prlimit")

    def prlimit(*options):
        return subprocess.check_output(["prlimit", f"--pid={pid}", *options], text=True).strip()

    former = prlimit("--nofile", "--noheadings", "--output=SOFT")
    prlimit(f"--nofile={limit}:")
    try:
        yield
    finally:
        prlimit(f"--nofile={former}:")
