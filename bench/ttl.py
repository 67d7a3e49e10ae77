"""A cached query with a long and a short TTL: `python bench/ttl.py`, as root, with dnsperf and dnsmasq.

Each name has eight addresses, and the firewall is on. A round is longer than the short TTL, so the refreshes
of the answers count. The figures are medians of the daemon's CPU time for one query.
"""

from __future__ import annotations

import re
from statistics import median

from intercept import ONE, ROUTER, documents, network, start_daemon

from dnsproxy.demo.lab import Lab

LONG_TTL, SHORT_TTL = 3_600, 5
NAMES, ADDRESSES, ROUNDS, SECONDS = 100, 8, 3, 6


def query_cost(ttl: int) -> float:
    """Return the microseconds of CPU that the daemon takes for a known name."""
    hosts = (f"20.0.{name}.{last + 1} n{name}.test\n" for name in range(NAMES) for last in range(ADDRESSES))
    with Lab() as lab:
        clients, router = network(lab, (ONE,), ttl, "".join(hosts))
        daemon = start_daemon(lab, router, documents("one", ONE))
        questions = lab.directory / "questions"
        questions.write_text("".join(f"n{name}.test A\n" for name in range(NAMES)))
        load = ("dnsperf", "-d", str(questions), "-s", ROUTER, "-q", "256", "-b", "2048")
        clients.run(*load, "-n", "1", timeout=60)
        costs = []
        for _ in range(ROUNDS):
            before = daemon.cpu()
            output = clients.run(*load, "-l", str(SECONDS), timeout=60).stdout
            answered = re.search(r"NOERROR (\d+)", output)
            if answered is None:
                raise SystemExit(f"no query was answered:\n{output}")
            costs.append((daemon.cpu() - before) / int(answered[1]) * 1e6)
    return median(costs)


if __name__ == "__main__":
    ratio = query_cost(SHORT_TTL) / query_cost(LONG_TTL)
    print(
        f"With a TTL of {SHORT_TTL} seconds, a cached query costs {ratio:.2f} times as much as with an hour."
    )
