"""Answers with very many records, read and delivered a few at a time.

An answer with 4,000 addresses takes milliseconds, and hundreds of them may arrive in one turn of the loop.
Endpoints take turns, and a query keeps its place among those in flight until it has had its turn.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.wire.actions import EACH

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from dnsproxy.proxy.queries import Answer, Query
    from dnsproxy.wire.actions import Action

STEP: Final = 32_768  # octets of answers after which a step ends
PAUSE: Final = 0.005  # seconds between two steps, for the several turns of the loop that a new name needs
OCTETS: Final = 32 * 1024 * 1024  # of the replies that wait

CallLater: TypeAlias = "Callable[[float, Callable[[float], None]], object]"  # calls back with the time


class Backlog:
    """The queries whose large answer has come. Without `call_later`, it takes none."""

    def __init__(
        self, deliver: Callable[[Query, Answer, float], Action], call_later: CallLater | None
    ) -> None:
        self._deliver = deliver
        self._call_later = call_later
        self._queues: dict[str, deque[tuple[Query, Answer]]] = {}  # by endpoint, the next one first
        self._octets = 0

    def add(self, queries: Sequence[Query], answer: Answer) -> bool:
        """Deliver an answer to its queries later. Return False if the caller has to do it now."""
        if self._call_later is None or self._octets >= OCTETS:
            return False
        if not self._queues:  # Otherwise the next step is scheduled already.
            self._call_later(PAUSE, self._step)
        for query in queries:
            query.client.occupy(1)
            self._queues.setdefault(query.endpoint_key, deque()).append((query, answer))
        self._octets += len(queries) * len(answer.wire)
        return True

    def drain(self, now: float, keep: int = 0) -> list[Action]:
        """Deliver answers until at most `keep` octets wait."""
        actions = []
        while self._queues and self._octets > keep:
            endpoint = next(iter(self._queues))
            queue = self._queues.pop(endpoint)
            query, answer = queue.popleft()
            if queue:  # The endpoint goes to the end of the line with its other answers.
                self._queues[endpoint] = queue
            query.client.occupy(-1)
            self._octets -= len(answer.wire)
            actions.append(self._deliver(query, answer, now))
        return actions

    def _step(self, now: float) -> None:
        try:
            EACH.send(b"", self.drain(now, keep=self._octets - STEP))
        finally:
            if self._queues and self._call_later is not None:
                self._call_later(PAUSE, self._step)
