"""Runs dnsproxy with clocks that aged.py moves: `python moved_clock.py FILE ARGUMENTS...`.

The file holds the seconds to add. Only this process sees them; the machine's clock stays as it is.
With WITHOUT_CONNTRACK in the environment, each attempt to read the table of connections fails.
"""

from __future__ import annotations

import mmap
import os
import runpy
import sys
import time
from pathlib import Path
from typing import NoReturn


def hide_conntrack() -> None:
    """Let the daemon behave as on a kernel that does not show its connections."""
    # The package is imported only now, because its modules must get the moved clocks.
    from dnsproxy.errors import KernelError  # noqa: PLC0415
    from dnsproxy.linux import conntrack  # noqa: PLC0415

    def fail(*_: object) -> NoReturn:
        raise KernelError("the benchmark hides conntrack")

    conntrack.read_here = fail  # type: ignore[assignment]


def main() -> None:
    """Replace the clocks, and then run the command."""
    with Path(sys.argv.pop(1)).open("r+b") as file:
        added = memoryview(mmap.mmap(file.fileno(), 8)).cast("d")
    monotonic, wall, by_id = time.monotonic, time.time, time.clock_gettime
    time.monotonic = lambda: monotonic() + added[0]
    time.time = lambda: wall() + added[0]
    time.clock_gettime = lambda clock: by_id(clock) + added[0]
    os.environ["DNSPROXY_LOOP"] = "asyncio"  # uvloop reads the clock in C.
    if "WITHOUT_CONNTRACK" in os.environ:
        hide_conntrack()
    runpy.run_module("dnsproxy", run_name="__main__")


if __name__ == "__main__":
    main()
