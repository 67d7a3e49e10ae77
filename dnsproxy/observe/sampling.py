"""A sample of the clients' queries, from which the most frequent names are counted.

A cached reply is sent without parsing its query, and counting must not change that. So the queries are kept
as they came, a batch at a time, and parsed later. Once the sample is full, a batch costs one comparison.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.errors import FormError
from dnsproxy.proxy.exchange import Exchange
from dnsproxy.wire import message

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.proxy.queries import Client, Datagram
    from dnsproxy.rules.snapshot import InForce

SAMPLE: Final = 256  # queries between two readings, and the rest of the last batch
LONGEST: Final = 1_232  # bytes of a query over TCP that is kept

NameCounts = Counter[tuple[bytes, bool]]  # by wire name, and whether it was refused


class SampledExchange(Exchange):
    """An exchange that keeps the first queries that its listeners bring after each `take_names`."""

    def __init__(self, **parts: Any) -> None:  # noqa: ANN401 - those of Exchange
        super().__init__(**parts)
        self._batches: list[tuple[dict[bytes, Client], list[Datagram], float]] = []
        self._names: NameCounts = Counter()  # of the batches that are parsed already
        self._kept = 0
        self._queries_before = 0

    def ready(
        self, datagrams: Iterable[Datagram], now: float, *, stream: bool = False
    ) -> tuple[list[bytes], list[Any], list[Datagram]]:
        """Reply to repeated queries. Every query of a client comes here first."""
        if self._kept < SAMPLE:
            kept = datagrams = list(datagrams)
            if stream:
                kept = [datagram for datagram in datagrams if len(datagram[0]) <= LONGEST]
            if kept:
                self._batches.append((self.clients.known[stream], kept, now))
                self._kept += len(kept)
        return Exchange.ready(self, datagrams, now, stream=stream)

    def enforce(self, force: InForce) -> None:
        """Put other rules in force. The sample is judged by the former ones, and must not keep them alive."""
        self._parse()
        super().enforce(force)

    def take_names(self) -> NameCounts:
        """Count the queries since the last call. A full sample is scaled up to the number of all queries."""
        queries = self.counts["queries"] - self._queries_before
        scale = max(1.0, queries / self._kept) if self._kept >= SAMPLE else 1.0
        self._parse()
        names, self._names, self._kept = self._names, Counter(), 0
        self._queries_before += queries
        return Counter({key: round(count * scale) for key, count in names.items()})

    def _parse(self) -> None:
        batches, self._batches = self._batches, []
        for clients, datagrams, now in batches:
            for wire, source, _ in datagrams:
                if judged := self._judged(clients.get(source), wire, now):
                    self._names[judged] += 1

    def _judged(self, client: Client | None, wire: bytes, now: float) -> tuple[bytes, bool] | None:
        """Return the name of a query and whether it was refused; None if no policy has judged it."""
        if client is None or client.view is None:
            return None
        try:
            name, end = message.read_query(wire, client.view.verdicts)
        except FormError:
            return None
        verdict = self.denied_targets.verdict(client.view, name)  # Its CNAME may lead to a denied name.
        if not verdict.allowed:
            _, verdict = self._apply_exceptions(client.view, name, message.qtype(wire, end), verdict, now)
        return name, not (verdict.allowed or verdict.audited)
