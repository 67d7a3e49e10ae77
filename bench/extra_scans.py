"""What the scans for short connections cost: `python bench/extra_scans.py`, as root.

An idle daemon has a week's addresses of one device, under the user's own rules. The figures are all its work,
with these scans. aged.py explains how the clocks move.
"""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

from aged import Site, daemon_command, settle
from aged_model import HOUR, Model
from page import print_table

if TYPE_CHECKING:
    from collections.abc import Iterator

RULES = "table inet mine { chain out { type filter hook output priority 0; ct state new accept; }; }\n"
ENTRIES = 0, 10_000, 50_000
SECONDS, STEP = 1800, 5


def open_flows(count: int) -> None:
    """Have so many flows of the device in the router's table. Those of an earlier call are among them."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("", 999))
        for number in range(count):
            sock.sendto(b"x", ("192.0.2.2", 1000 + number))


def shares() -> Iterator[str]:
    """Yield the percentage of a core for each size of the table."""
    with ExitStack() as stack:
        site = Site(stack, Model(1))
        site.router.run("nft", "-f", "-", stdin=RULES)
        site.router.sysctl("net.netfilter.nf_conntrack_udp_timeout", HOUR)
        site.start(daemon_command(site, firewall={}))
        settle(site)
        for count in ENTRIES:
            site.lan.call(partial(open_flows, count))
            cpu, began = site.cpu(), time.monotonic()
            for _ in range(SECONDS // STEP):
                site.skip(STEP)
            yield f"{100 * (site.cpu() - cpu) / (SECONDS + time.monotonic() - began):.2f}"


def main() -> None:
    """Print the table."""
    rows = [["an idle daemon", *shares()]]
    print_table(["% of a core", *(f"{count:,} connections" for count in ENTRIES)], rows)


if __name__ == "__main__":
    main()
