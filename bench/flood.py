"""What a flood of queries does to another endpoint: `PYTHONPATH=tests python bench/flood.py`, as root.

dnsperf floods the daemon of a router. Another machine asks for new names, which the daemon has to forward.
It asks at a fixed rate, so a slow or lost reply hides no part of the flood.
"""

from __future__ import annotations

import select
import time
from contextlib import nullcontext
from statistics import median, quantiles
from typing import TYPE_CHECKING

import dns.message
from helpers.router import flooded_home
from helpers.router.home import BY_UPSTREAM, PROXY, outcome
from measure import process_time
from page import print_if_missed, print_table

if TYPE_CHECKING:
    import socket

SECONDS = 15
AIM_MS = 20
RATE = 200  # queries of the bystander in a second
QUERIES = SECONDS * RATE
TIMEOUT = 5  # seconds to wait after the last query
CASES = (("", 0), ("a dead server", 20_000), ("denied names", 20_000), ("one cached name", 200_000))


def ask_steadily(sock: socket.socket) -> list[float]:
    """Send each query once, and return the seconds that each right answer took."""
    sent_at: list[float] = []
    waits: dict[int, float] = {}
    began = time.monotonic()
    end = began + SECONDS + TIMEOUT
    while len(waits) < QUERIES and time.monotonic() < end:
        number = len(sent_at)
        due_at = began + number / RATE if number < QUERIES else end
        readable, _, _ = select.select([sock], [], [], max(0, due_at - time.monotonic()))
        if readable:
            reply = dns.message.from_wire(sock.recv(4096))
            if outcome(reply) == BY_UPSTREAM:
                waits[reply.id] = time.monotonic() - sent_at[reply.id]
        elif number < QUERIES:
            query = dns.message.make_query(f"new{number}.good.test", "A", id=number)
            sent_at.append(time.monotonic())
            sock.sendto(query.to_wire(), (PROXY, 53))
    return list(waits.values())


def measure(kind: str, rate: int) -> list[str]:
    """Return the row for one flood. Without a `kind`, there is none."""
    with flooded_home.flooded_home() as home, flooded_home.client_socket(home.app) as sock:
        used_before, began = process_time(home.proxy.pid), time.monotonic()
        with flooded_home.flood(home, home.pihole, kind, rate) if kind else nullcontext():
            seconds = ask_steadily(sock)
        load = (process_time(home.proxy.pid) - used_before) / (time.monotonic() - began)
    times = median(seconds), quantiles(seconds, n=100)[98], max(seconds)
    label = f"up to {rate:,} a second for {kind}" if kind else "none"
    return [
        label,
        f"{QUERIES - len(seconds)} of {QUERIES:,}",
        *(f"{each * 1000:.1f}" for each in times),
        f"{load:.0%}",
    ]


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
