"""What an idle endpoint costs under `cache.renew`: `PYTHONPATH=tests python bench/renewal.py`.

The daemon's caches, collector and renewer run for a simulated day, against a server in the same process.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, TypeVar

from helpers.engine.resolver_world import DAY, HOUR, Idle
from page import print_table

if TYPE_CHECKING:
    from collections.abc import Callable

NAMES = 1_000
T = TypeVar("T")


class Stopwatch:
    """Adds up the CPU time of some calls, so that the server's work does not count."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def timing(self, function: Callable[..., T]) -> Callable[..., T]:
        """Return a function that does the same, and adds its time."""

        def timed(*arguments: object) -> T:
            began = time.process_time()
            result = function(*arguments)
            self.seconds += time.process_time() - began
            return result

        return timed


def measure(label: str, query_types: tuple[str, ...]) -> list[str]:
    """Return the row for an endpoint that has looked its names up once."""
    idle = Idle("  allow: ['*.example.com:443']")
    for number in range(NAMES):
        name = f"n{number}.example.com"
        idle.zone[name] = f"A 93.184.{number // 250}.{number % 250}, AAAA 2606:2800::{number + 1:x}"
        for query_type in query_types:
            idle.look_up(name, query_type)
    idle.wait(4 * HOUR)  # the leases and the grace
    idle.log.clear()
    watch = Stopwatch()
    idle.renewer.ask_due = watch.timing(idle.renewer.ask_due)
    idle.exchange.answer = watch.timing(idle.exchange.answer)
    # The server's side of the channel parses each query, which is not the daemon's work.
    server = Stopwatch()
    for channel in idle.servers[0].udp:
        channel.sink.send = server.timing(channel.sink.send)
    idle.wait(DAY)
    queries, still_open = len(idle.log), len(idle.caches.zombies["default/ci"])
    microseconds = (watch.seconds - server.seconds) / queries * 1e6
    return [label, f"{queries / 24:,.0f}", f"{microseconds:.0f}", f"{still_open:,}"]


def main() -> None:
    """Print the table."""
    rows = [measure("IPv4", ("A",)), measure("IPv4 and IPv6", ("A", "AAAA"))]
    print_table([f"{NAMES:,} names with", "queries an hour", "CPU for each, µs", "open after a day"], rows)


if __name__ == "__main__":
    main()
