"""The senders whose excess is being refused: for `status`, the metrics and the firewall.

No rate makes a sender a flooder. It becomes one by sending more than the daemon can hold for it, in its
queue (fair_queue.py) or among the queries in flight. docs/design/floods.md has the reasons.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Callable

Kind: TypeAlias = Literal["queries", "checks"]

THRESHOLD: Final = 100  # refusals within a second; fewer can hit a sender that only shares an endpoint
RECENT: Final = 60.0  # seconds for which a flood is reported after its last refusal
RELAPSE: Final = 10.0  # seconds within which new signs belong to the same flood
BACK_OFF: Final = 4  # A limit is held for so many times as long as the overload has lasted,
LONGEST_HOLD: Final = 60.0  # but at most for so many seconds.
STUCK: Final = 1_000  # queries of a limited sender in flight, which show that its server is still silent
SENDERS: Final = 256  # that are remembered
STRANGERS: Final = "stranger"  # stands for the senders without an endpoint

_WHAT: Final = {"queries": "DNS queries", "checks": "packets of checked connections"}


@dataclass(slots=True)
class Flood:
    """The excess of one sender. `address` is packed, and empty if only the endpoint is known."""

    kind: Kind
    sender: str
    address: bytes
    refused: int = 0
    second: int = -1  # the second of the clock that `refused_this_second` refers to
    refused_this_second: int = 0
    last_seen: float = -inf  # when it was last above the threshold
    overloads_since: float = -inf  # when the present series of overloads began
    held_until: float = -inf  # Until then, its limit is renewed even if it shows no excess.
    in_flight: Callable[[], int] | None = None  # counts its queries, once it has had too many in flight

    def __str__(self) -> str:
        address = f" at {to_text(self.address)}" if self.address else ""
        refused = f"; at least {self.refused:,} were refused" if self.refused else ""
        return f"{self.sender}{address} sends more {_WHAT[self.kind]} than can be handled{refused}"


class Floods:
    """Counts the refused excess of each sender.

    `on_queries` is told the address of a flood of queries, at most once a second. The name checks do the
    same with `on_checks`, and add the key of the endpoint.
    """

    def __init__(self) -> None:
        self.on_queries: Callable[[bytes], None] = lambda _: None
        self.on_checks: Callable[[str, bytes], None] = lambda _endpoint, _address: None
        self._floods: dict[tuple[Kind, str, bytes], Flood] = {}

    def note(self, kind: Kind, sender: str, count: int, now: float, address: bytes = b"") -> bool:
        """Count refusals for the key of an endpoint, and tell whether they amount to a flood."""
        key = kind, sender, address
        flood = self._floods.pop(key, None) or Flood(kind, sender or STRANGERS, address)
        self._floods[key] = flood  # The sender that was refused longest ago comes first.
        if len(self._floods) > SENDERS:
            del self._floods[next(iter(self._floods))]

        if flood.second != int(now):
            flood.second, flood.refused_this_second = int(now), 0
        flood.refused += count
        flood.refused_this_second += count
        if flood.refused_this_second < THRESHOLD:
            return False

        self._report(flood, now)
        return True

    def note_overload(self, sender: str, address: bytes, now: float) -> None:
        """Limit a sender, already known to `note`, whose queries take more time than the daemon has.

        The limit hides whether such a flood goes on. So it is held for longer each time the flood is back.
        """
        flood = self._floods["queries", sender, address]
        if now > flood.held_until + RELAPSE:
            flood.overloads_since = now
        flood.held_until = now + min(BACK_OFF * (now - flood.overloads_since), LONGEST_HOLD)
        self._report(flood, now)

    def note_crowding(self, sender: str, address: bytes, in_flight: Callable[[], int]) -> None:
        """Keep the limit of a sender, already known to `note`, while its queries pile up at a server."""
        self._floods["queries", sender, address].in_flight = in_flight

    def renew_limits(self, now: float) -> None:
        """Report the floods again that show no excess only because they are limited."""
        for flood in self._floods.values():
            if now - flood.last_seen > RELAPSE:
                flood.in_flight = None
            is_stuck = flood.in_flight is not None and flood.in_flight() >= STUCK
            if is_stuck or now < flood.held_until:
                self._report(flood, now)

    def _report(self, flood: Flood, now: float) -> None:
        """Mark a flood as going on, and have the firewall limit a sender of queries."""
        was_reported_this_second = flood.last_seen >= int(now)
        flood.last_seen = now
        if flood.kind == "queries" and flood.address and not was_reported_this_second:
            self.on_queries(flood.address)

    def recent(self, now: float) -> list[Flood]:
        """Return the floods that are going on or have just ended, the largest first."""
        found = [flood for flood in self._floods.values() if now - flood.last_seen < RECENT]
        return sorted(found, key=lambda flood: -flood.refused)
