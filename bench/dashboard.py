"""What the dashboard costs: `python bench/dashboard.py [--last-release]`, as root.

The site is the audited home of aged.py.
"""

from __future__ import annotations

import argparse
import json
import time
from contextlib import ExitStack
from statistics import median

from aged import SITES, Site, add_release_option, daemon_command, request_cost
from aged_model import TXT, A, Model, name_of, query
from page import print_if_missed, print_table

from dnsproxy.wire.names import from_text

ROUNDS = 5
REVIEWED = 2_000
REQUESTS = {  # as in dnsproxy/admin/dashboard/stream.js
    "a routine refresh": ("status", "endpoints", "clients", "domains", "grants", "totals"),
    "the search for refusals that are allowed by now": ("seen?verdict=denied&allowed=true&most=600",),
    "the list of refusals, when the page opens": ("seen?verdict=denied&allowed=false&most=60",),
}


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description="Measure what the dashboard costs.")
    add_release_option(parser)
    last_release = parser.parse_args().last_release
    rows, first_load = [], 0.0
    with ExitStack() as stack:
        site = Site(stack, SITES["audit"])
        site.start(daemon_command(site, last_release=last_release))
        site.ask_for_all(TXT)
        site.skip(60)
        for label, paths in REQUESTS.items():
            costs = [sum(request_cost(site, f"/v1/{path}") for path in paths) for _ in range(ROUNDS)]
            first_load += 1000 * median(costs)
            rows.append([label, f"{1000 * median(costs):,.0f}"])
        site.process.kill()
    print_table(["the dashboard of the audited home", "CPU, ms"], rows)
    print_if_missed("the CPU time of the first load, in ms,", first_load, 135)
    seconds, wait = review(last_release=last_release)
    row = [f"{REVIEWED:,} names", f"{seconds:.1f}", f"{wait:.3f}"]
    print_table(["the first review", "answered after, s", "longest wait for a new name, s"], [row])
    print_if_missed("the time for a review", seconds, 3)
    print_if_missed("the longest wait during a review", wait, 0.1)


def review(*, last_release: bool) -> tuple[float, float]:
    """Return the seconds until a review is answered, and those of the slowest query of another device."""
    with ExitStack() as stack:
        site = Site(stack, Model(2, is_audited=True))
        site.start(daemon_command(site, last_release=last_release))
        for number in range(REVIEWED - 1):  # The start has asked for one name.
            site.ask([(0, query(from_text(f"n{2 * number}.site{number}.test"), A))])
        request_cost(site, "/v1/status")  # An open page has loaded the HTTP server.
        site.skip(60)
        url, answer = "http://localhost/v1/endpoints/default/e0/review", site.directory / "review.json"
        began = time.monotonic()
        curl = site.router.popen(
            "curl", "-sS", "--unix-socket", str(site.directory / "admin.sock"), url, log=answer
        )
        waits: list[float] = []
        while curl.poll() is None:
            asked = time.monotonic()
            site.ask([(1, query(name_of(10**7 + 2 * len(waits)), A))])
            waits.append(time.monotonic() - asked)
            time.sleep(0.02)
        seconds = time.monotonic() - began
        site.process.kill()
        assert len(json.loads(answer.read_text())["entries"]) == REVIEWED
    return seconds, max(waits)


if __name__ == "__main__":
    main()
