"""The refusals that are new for their endpoints, while they wait to be told.

Each endpoint has a queue and a rate of its own, and they take turns. So a noisy one delays only its own news.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.proxy.records.seen_entries import SeenConnection, SeenName

if TYPE_CHECKING:
    from collections.abc import Callable

Refusal: TypeAlias = SeenName | SeenConnection

BURST: Final = 10  # turns that an endpoint can have at once, if each of them calls a hook
PERIOD: Final = 60.0  # seconds in which it earns another turn
WAITING: Final = 100  # refusals of one endpoint; further ones are only counted
ENDPOINTS: Final = 10_000  # with a queue
REMEMBERED: Final = 10_000  # connections that were news, by name and port
SETTLE: Final = 1.0  # seconds that a refusal waits, so that the resolver has tried its whole search list


@dataclass(slots=True)
class Queue:
    """The news of one endpoint, or of the containers that share a record.

    Each refusal comes with the key of its own endpoint. `skipped` counts those for which there was no room.
    """

    waiting: list[tuple[str, Refusal]] = field(default_factory=list)
    skipped: int = 0
    rested_at: float = 0.0  # when it has all its turns again


class News:
    """The queues. `key_of` returns the key of an endpoint's record, which has `burst` turns at once."""

    def __init__(self, key_of: Callable[[str], str], burst: int = BURST) -> None:
        self._key_of = key_of
        self._burst = burst
        self._queues: dict[str, Queue] = {}  # in the order of their turns
        self._connections: dict[tuple[object, ...], None] = {}  # the oldest first

    def add(self, endpoint: str, refusal: Refusal) -> None:
        """Let a refusal wait. This runs on the path of a refused query."""
        if isinstance(refusal, SeenName) and refusal.verdict.by_deny:
            return  # The operator has asked for that, and a block list would crowd out the real news.
        key = self._key_of(endpoint)
        if (queue := self._queues.get(key)) is None:
            if len(self._queues) >= ENDPOINTS:
                return
            queue = self._queues[key] = Queue()
        if len(queue.waiting) >= WAITING:
            queue.skipped += 1
        elif isinstance(refusal, SeenName) or self._is_new(key, refusal):
            queue.waiting.append((endpoint, refusal))

    def _is_new(self, key: str, refusal: SeenConnection) -> bool:
        """Tell whether a connection is news. Another address of the same name needs the same entry."""
        subject = refusal.names[0] if refusal.names else refusal.address
        identity = key, subject, refusal.protocol, refusal.port, refusal.server_name
        if identity in self._connections:
            return False
        if len(self._connections) >= REMEMBERED:
            del self._connections[next(iter(self._connections))]
        self._connections[identity] = None
        return True

    def next_turn(self, now: float) -> tuple[str, Queue] | None:
        """Return the queue whose turn it is, with its key. Its owner takes refusals from the front."""
        for key, queue in list(self._queues.items()):
            if not queue.waiting:
                if queue.rested_at <= now:
                    del self._queues[key]
                continue
            has_turn = queue.rested_at - now <= (self._burst - 1) * PERIOD
            if has_turn and has_settled(queue.waiting[0][1], now):
                queue.rested_at = max(queue.rested_at, now) + PERIOD
                self._queues[key] = self._queues.pop(key)
                return key, queue
        return None


def has_settled(refusal: Refusal, now: float) -> bool:
    """Tell whether a refusal is old enough to be judged."""
    return now - refusal.last >= SETTLE
