"""*Backpressure* makes a sender's queries wait while its answers pile up in front of the sets.

Forwarding a query and writing its addresses compete for the same core. If forwarding always won, the held
replies of all senders would reach their deadline. So the excess stays in fair_queue.py instead,
where it has cost no work yet, and delays only its own sender.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from dnsproxy.namemanager.manager import NameManager

# Elements that may wait for a transaction. Fewer would make the transactions small, and so cost more CPU.
TOLERATED_BACKLOG: Final = 250
SMALLEST_SHARE: Final = 16  # elements, so that a small answer does not pause its sender in a crowd
STALL_TIME: Final = 1.0  # seconds without a successful transaction after which the senders go on


class Backpressure:
    """Counts the elements of each sender's held replies. A sender is a packed address.

    Without a `manager`, it pauses nobody.
    """

    def __init__(self, manager: NameManager | None = None) -> None:
        self._manager = manager
        self._held_elements: dict[bytes, int] = {}  # only of the senders that have some
        self._seen_transactions = -1  # the writer's count of successful transactions
        self._progressed_at = 0.0  # when we first saw that count

    def note_held(self, sender: bytes, elements: int) -> None:
        """Count the elements of a reply that begins to wait."""
        if elements:
            self._held_elements[sender] = self._held_elements.get(sender, 0) + elements

    def note_ended(self, sender: bytes, elements: int) -> None:
        """Stop counting the elements of a reply that was sent, or has failed."""
        remaining = self._held_elements.pop(sender, 0) - elements
        if remaining > 0:
            self._held_elements[sender] = remaining

    def paused_senders(self, now: float) -> set[bytes]:
        """If the writes are behind, return the senders that have more than an equal share of the backlog."""
        manager = self._manager
        if manager is None or not self._held_elements or manager.waiting.queued <= TOLERATED_BACKLOG:
            return set()

        if manager.writer.batches != self._seen_transactions:
            self._seen_transactions, self._progressed_at = manager.writer.batches, now
        # If the kernel refuses or hangs, or the writes wait behind a long change of the firewall, a pause
        # would only delay the queries that need no write. After a merely slow write, the pause resumes.
        if manager.problem or now - self._progressed_at >= STALL_TIME:
            return set()

        share = max(SMALLEST_SHARE, TOLERATED_BACKLOG // len(self._held_elements))
        return {sender for sender, elements in self._held_elements.items() if elements > share}
