"""What the dashboard costs in the audited home of aged.py: `python bench/dashboard.py [RELEASE]`, as root."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from statistics import median

from aged import SITES, Site, daemon_command, request_cost
from aged_model import TXT
from page import print_table

ROUNDS = 5
REQUESTS = {  # as in dnsproxy/admin/dashboard/stream.js
    "a routine refresh": ("status", "endpoints", "clients", "domains", "grants", "totals"),
    "the search for refusals that are allowed by now": ("seen?allowed=true&most=600",),
    "the list of refusals, when the page opens": ("seen?allowed=false&most=60",),
}


def main(release: str | None = None) -> None:
    """Print the table."""
    rows = []
    with ExitStack() as stack:
        site = Site(stack, SITES["audit"])
        site.start(daemon_command(site, release))
        site.ask_for_all(TXT)
        site.skip(60)
        for label, paths in REQUESTS.items():
            costs = [sum(request_cost(site, f"/v1/{path}") for path in paths) for _ in range(ROUNDS)]
            rows.append([label, f"{1000 * median(costs):,.0f}"])
        site.process.kill()
    print_table(["the dashboard of the audited home", "CPU, ms"], rows)


if __name__ == "__main__":
    main(*sys.argv[1:])
