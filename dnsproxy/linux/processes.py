"""Finds another program's process, which tells where that program keeps its things on this machine."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import cgroups, libc

if TYPE_CHECKING:
    from collections.abc import Collection

_STARTING_SECONDS: Final = 1


def running(programs: Collection[str]) -> dict[int, str]:
    """Return those of the programs that run outside of containers, by their process IDs."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or belongs to another user
            name = (process / "comm").read_text(errors="replace").strip()
            if name in programs and (process / "ns/net").samefile("/proc/self/ns/net"):
                found[int(process.name)] = name
    return found


def options_of(pid: int) -> list[tuple[str, str]]:
    """Return each word of a command line with the one that follows, as an option and its value."""
    words = []
    for argument in _read(pid, "cmdline").split("\0"):
        words += argument.split("=", 1)
    return list(pairwise(words))


def unit_of(pid: int) -> str:
    """Return the system unit that a process belongs to, or ""."""
    # The last line is that of systemd's hierarchy, such as `0::/system.slice/chrony.service`.
    return cgroups.unit_of(Path(_read(pid, "cgroup").strip().rpartition(":/")[2]))


def has_changed_since_start(file: Path, pid: int) -> bool:
    """Tell whether a file was written after a process started. If either is gone, the answer is no."""
    try:
        # `starttime` is the 20th field after the program's name, in clock ticks since the boot.
        start_ticks = int(_read(pid, "stat").rpartition(")")[2].split()[19])
        age_of_file = time.time() - file.stat().st_mtime
    except (IndexError, OSError):
        return False
    age_of_process = time.clock_gettime(libc.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
    # A script may write the file, and then become the program. A time in the future proves nothing.
    return 0 <= age_of_file < age_of_process - _STARTING_SECONDS


def _read(pid: int, name: str) -> str:
    try:
        return os.fsdecode(Path(f"/proc/{pid}", name).read_bytes())
    except OSError:  # The process has ended.
        return ""
