"""The waits beside a busy address with 160,000 names: `python bench/shared_address.py [--last-release]`.

Run it as root. One device has the connection, and another asks for a cached name while the daemon scans.
"""

from __future__ import annotations

import argparse
import socket
import time
from contextlib import ExitStack, closing
from statistics import median
from typing import TYPE_CHECKING

from aged import Site, add_release_option, daemon_command
from aged_model import HOUR, STREAM_SERVERS, STREAMS, A, Model, name_of, query

from dnsproxy.state.journal import Batch
from dnsproxy.state.store import Store

if TYPE_CHECKING:
    from pathlib import Path

NAMES = 160_000
ADDRESS = STREAM_SERVERS[0]
SCANS = 3
QUERIES = 3_000  # during each scan


class SharedAddress(Model):
    """The first device has learned one address by very many names."""

    def store(self, directory: Path) -> None:
        """Write the state."""
        batch, key, now = Batch(whole=True), ("default/e0", ADDRESS), time.time()
        batch.tables["zombies"].rows[key] = [(*key, now, now, (STREAMS, *map(name_of, range(1, NAMES))))]
        with closing(Store(directory)) as store:
            store.write(batch)


def longest_wait(site: Site) -> tuple[float, float]:
    """Cause a scan. Return the longest wait by the clock, and in CPU time of the daemon."""
    wall = spent = 0.0
    for number in range(QUERIES):
        began, before = time.monotonic(), site.cpu()
        if number == 1:
            site.skip(301, waits=False)
        time.sleep(0.001)
        site.ask([(1, query(name_of(10), A))])
        wall, spent = max(wall, time.monotonic() - began), max(spent, site.cpu() - before)
    site.skip(0)
    return wall, spent


def main() -> None:
    """Print the median of the scans."""
    parser = argparse.ArgumentParser(description="Measure the waits beside an address with many names.")
    add_release_option(parser)
    last_release = parser.parse_args().last_release
    with ExitStack() as stack:
        site = Site(stack, SharedAddress(2))
        site.start(daemon_command(site, last_release=last_release))
        site.router.sysctl("net.netfilter.nf_conntrack_udp_timeout", HOUR)
        with site.lan.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sock:
            sock.bind((site.model.address(0), 0))
            sock.sendto(b"x", (socket.inet_ntoa(ADDRESS), 443))
        waits = [longest_wait(site) for _ in range(SCANS)]
        site.process.kill()
    wall, spent = map(median, zip(*waits, strict=True))
    print(f"Beside a connection to an address with {NAMES:,} names, a scan makes a cached name wait")
    print(f"for {wall * 1e3:.0f} ms by the clock, or {spent * 1e3:.0f} ms of the daemon's CPU time.")


if __name__ == "__main__":
    main()
