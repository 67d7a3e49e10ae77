"""Whether memory levels off: `python bench/year.py [OPTION...]`, as root.

The devices of aged_model.py visit new names each day, and the daemon's clocks move by hours at a time.
Renewals are paced by the second, so they are off, and idle addresses stay for their grace instead.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import ExitStack
from itertools import count, islice
from statistics import mean

from aged import Site, add_release_option, daemon_command
from aged_model import AAAA, HOUR, VISITED, A, Model, name_of, query
from measure import Tree

STEPS = 4  # of a day
SETTINGS = {"cache": {"renew": False}, "zombies": {"grace": 24 * HOUR}}


def daily_memory(site: Site, days: int) -> list[float]:
    """Return the daemon's resident memory at the end of each day."""
    names = map(name_of, count(10**6))
    megabytes = []
    for day in range(days):
        for _ in range(STEPS):
            for device in range(site.model.endpoints):
                visited = list(islice(names, VISITED // 7 // STEPS))
                site.ask([(device, query(name, kind)) for name in visited for kind in (A, AAAA)])
            site.skip(0)
            site.skip(24 * HOUR / STEPS)
        megabytes.append(Tree(site.process.pid).resident())
        if day % 30 == 0:
            print(f"day {day}: {megabytes[-1]:.1f} MB, {site.cpu():.0f} s of CPU", file=sys.stderr)
    return megabytes


def main() -> None:
    """Print the memory in the middle and at the end, each as the mean of a week."""
    parser = argparse.ArgumentParser(description="Measure the daemon's memory over a simulated year.")
    add_release_option(parser)
    parser.add_argument("--devices", type=int, default=5)
    parser.add_argument("--days", type=int, default=364)
    parser.add_argument("--without-conntrack", action="store_true", help="let no scan of connections work")
    options = parser.parse_args()
    with ExitStack() as stack:
        site = Site(stack, Model(options.devices))
        command = daemon_command(site, last_release=options.last_release, **SETTINGS)
        site.start(["env", "WITHOUT_CONNTRACK=1", *command] if options.without_conntrack else command)
        megabytes = daily_memory(site, options.days)
        site.process.kill()
    half = options.days // 2
    middle, end = mean(megabytes[:half][-7:]), mean(megabytes[-7:])
    print(f"{middle:.1f} MB after {half} days, {end:.1f} MB after {options.days}: {end / middle - 1:+.1%}")


if __name__ == "__main__":
    main()
