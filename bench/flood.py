"""What a flood of queries does to another endpoint: `PYTHONPATH=tests python bench/flood.py`, as root.

dnsperf floods the daemon of a router. Another machine asks for one new name after the other, which the daemon
has to forward.
"""

from __future__ import annotations

import time
from contextlib import nullcontext
from pathlib import Path
from statistics import median, quantiles

import dns.exception
import flooded_home
from home import BY_UPSTREAM
from page import print_if_missed, print_table

SECONDS = 15
AIM_MS = 20
PAUSE = 0.005
TICKS = 100  # of a process's CPU time in a second
CASES = (("", 0), ("a dead server", 20_000), ("denied names", 20_000), ("one cached name", 200_000))


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def measure(kind: str, rate: int) -> list[str]:
    """Return the row for one flood. Without a `kind`, there is none."""
    seconds, asked, failed = [], 0, 0
    with flooded_home.flooded_home() as home, flooded_home.client_socket(home.app) as sock:
        used_before, began = cpu_seconds(home.proxy.pid), time.monotonic()
        with flooded_home.flood(home, home.pihole, kind, rate) if kind else nullcontext():
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                time.sleep(PAUSE)
                asked += 1
                try:
                    outcome, waited = flooded_home.ask_once(sock)
                except dns.exception.Timeout:
                    failed += 1
                    continue
                failed += outcome != BY_UPSTREAM
                seconds.append(waited)
        load = (cpu_seconds(home.proxy.pid) - used_before) / (time.monotonic() - began)
    times = median(seconds), quantiles(seconds, n=100)[98], max(seconds)
    label = f"up to {rate:,} a second for {kind}" if kind else "none"
    return [label, f"{failed} of {asked:,}", *(f"{each * 1000:.1f}" for each in times), f"{load:.0%}"]


def main() -> None:
    """Print the table."""
    head = ["flood", "failed", "median, ms", "99th percentile, ms", "longest, ms", "daemon's CPU"]
    rows = [measure(*case) for case in CASES]
    print_table(head, rows)
    worst = max(float(percentile) for _, _, _, percentile, *_ in rows)
    print_if_missed("the highest 99th percentile in ms", worst, AIM_MS)
    if any(not failed.startswith("0 of") for _, failed, *_ in rows):
        raise SystemExit("flood: queries of the bystander failed")


if __name__ == "__main__":
    main()
