"""The queries that an aged home sends on its own: `PYTHONPATH=tests python bench/own_queries.py`.

The daemon's exchange, caches, collector and renewer run without sockets, from the stored week of
aged_model.py. The devices go on as in that week. Nobody connects, so an address is idle when its lease ends.
"""

from __future__ import annotations

import json
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from aged_model import Model, answer
from helpers.engine.resolver_world import DAY, HOUR, Idle
from page import print_table

from dnsproxy.state import journal
from dnsproxy.state.store import Store
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from dnsproxy.proxy.upstream.servers import Channel, Server
    from dnsproxy.rules.snapshot import InForce

MODEL = Model(30)
DAYS = 3
SCAN_PERIOD = 600  # seconds between two scans of the connections, each with a collection


class Home(Idle):
    """The daemon of the home, and an upstream server that answers at once."""

    def __init__(self) -> None:
        self._forwarded: list[tuple[Channel, bytes]] = []
        super().__init__()
        self.now = 10.0**7  # The stored times lie up to a week before this.
        with TemporaryDirectory() as folder, closing(Store(Path(folder))) as store:
            MODEL.store(Path(folder))
            list(journal.restore(store.load(), self.caches, time.time() - self.now, self.now))

    def rules(self, _documents: str) -> InForce:
        """Return the rules of the model, in place of those of the tests."""
        return super().rules("\n---\n".join(map(json.dumps, MODEL.documents())))

    def channel(self, server: Server, *, stream: bool) -> Channel:
        """Return a channel that keeps its queries as bytes. Parsing them would take most of the time."""
        channel = super().channel(server, stream=stream)
        channel.sink.send = lambda wire, _peer: self._forwarded.append((channel, wire))
        return channel

    def live(self, second: int) -> int:
        """Let one second pass. Return the number of queries that the daemon has sent on its own."""
        self.now += 1
        if second % SCAN_PERIOD == 0:
            self.caches.passes.complete(self.caches.passes.begin(), self.now)
            self.collect()
        for device, wire in MODEL.lookups(second):
            source = addresses.from_text(MODEL.address(device))
            self.act(self.exchange.query(wire, source, self.client, "peer", self.now, stream=False))
        self._answer_all()
        self.renewer.ask_due()
        return self._answer_all()

    def _answer_all(self) -> int:
        answered = 0
        while self._forwarded:
            channel, wire = self._forwarded.pop(0)
            self.act(self.exchange.answer(channel, answer(wire), self.now))
            answered += 1
        self.acknowledge()
        self.client.clear()
        self.events.clear()
        return answered


def main() -> None:
    """Print the table."""
    home, rows = Home(), []
    for day in range(1, DAYS + 1):
        by_hour = [0] * 24
        for second in range(DAY):
            by_hour[second // HOUR] += home.live(second)
        rows.append([str(day), f"{sum(by_hour) / DAY:.2f}", f"{max(by_hour) / HOUR:.2f}"])
    print_table(["day after the start", "own queries a second", "in the busiest hour"], rows)


if __name__ == "__main__":
    main()
