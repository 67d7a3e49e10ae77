"""Whether memory levels off under refusals: `python bench/refusals.py [--last-release]`, as root.

Each device tries ever new addresses, as fast as the firewall reports refusals. The kernel counts that rate on
the real clock, so this takes a quarter of an hour.
"""

from __future__ import annotations

import argparse
from contextlib import ExitStack
from ipaddress import IPv4Address

from aged import Site, add_release_option, daemon_command, request
from aged_model import Model
from measure import Tree

from dnsproxy.firewall.settings import EVENTS
from dnsproxy.proxy.records.seen import ENTRIES

DEVICES = 20
FIRST_ADDRESS = IPv4Address("20.0.0.0")
ROUNDS = 4  # In each, a device has ENTRIES refusals. The daemon keeps those of two rounds at most.


def print_memory(site: Site) -> None:
    """Print how many refused connections the daemon has heard of, and its memory."""
    lines = request(site, "/metrics").splitlines()
    counts = [line.split()[-1] for line in lines if line.startswith("dnsproxy_refused_connections_total")]
    print(f"{sum(map(float, counts)):,.0f} refusals: {Tree(site.process.pid).resident():.1f} MB", flush=True)


def main() -> None:
    """Print the memory at the start, and after each round."""
    parser = argparse.ArgumentParser(description="Measure the daemon's memory under a stream of refusals.")
    add_release_option(parser)
    options = parser.parse_args()
    with ExitStack() as stack:
        site = Site(stack, Model(DEVICES))
        site.start(daemon_command(site, last_release=options.last_release, is_new=True))
        print_memory(site)
        for number in range(1, ROUNDS * ENTRIES + 1):
            site.send_from_all(b"x", (str(FIRST_ADDRESS + number), 443))
            site.serve_for(1 / EVENTS)
            if number % ENTRIES == 0:
                print_memory(site)
        site.process.kill()


if __name__ == "__main__":
    main()
