"""The allowed names whose lookups have failed. Without a word on them, a user would blame the policy."""

from __future__ import annotations

import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.linux.hosts_file import is_loopback
from dnsproxy.namemanager import waiting
from dnsproxy.proxy.events import RequestEvent, ResponseEvent
from dnsproxy.proxy.records.block_lists import is_verdict
from dnsproxy.sandbox.record import ENTRIES
from dnsproxy.sandbox.report import SHOWN
from dnsproxy.wire import names
from dnsproxy.wire.message import NXDOMAIN

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.rules.policy import View

_SLOW: Final = 1.0  # seconds after which a query without an answer at the command's end counts as failed
_TOO_LATE: Final = 5.0  # seconds that the C library waits for an answer
_REFUSALS: Final = ("policy", "budget")  # causes that the report lists as refused
_CAUSES: Final = {
    waiting.TIMEOUT: "firewall",
    waiting.REFUSED: "firewall",
    waiting.CROWDED: "firewall",
    "network": "timeout",
    "timeout": "timeout",
    "limit": "limit",
}
FAILURES: Final = {
    "firewall": "the kernel did not open its addresses in time",
    "timeout": "the DNS servers in /etc/resolv.conf did not answer in time",
    "limit": "too many queries were waiting",
    "upstream": "the DNS server answered with an error",
    "unanswered": "it had no answer yet when the command ended",
    "loopback": "its loopback address was removed: add --private 127.0.0.0/8 --private ::1",
}


class FailedLookups:
    """Takes the daemon's events."""

    def __init__(self) -> None:
        self.view: View | None = None  # the command's policy, once the daemon has it
        self._failed: Counter[tuple[bytes, str]] = Counter()  # by name and reason
        self._waiting: dict[tuple[bytes, int], float] = {}  # by name and type, the time of the first query

    def append(self, event: tuple[Any, ...], /) -> None:
        """Take one event."""
        match event:
            case RequestEvent(name=bytes(name), verdict=verdict) if verdict:
                if (verdict.allowed or verdict.audited) and len(self._waiting) < ENTRIES:
                    self._waiting.setdefault((name, event.qtype), time.monotonic())
            case ResponseEvent(name=bytes(name)):
                self._waiting.pop((name, event.qtype), None)
                reason = _reason(event, self.view)
                if reason and (len(self._failed) < ENTRIES or (name, reason) in self._failed):
                    self._failed[name, reason] += 1

    def rows(self) -> list[dict[str, Any]]:
        """Return the list `failed` of the report. Call it when the command has ended."""
        failed = self._failed + Counter(self._unanswered())
        return [
            {
                "type": "name",
                "name": names.to_text(name).removesuffix(".") or ".",
                "count": count,
                "reason": reason,
            }
            for (name, reason), count in failed.items()
        ]

    def _unanswered(self) -> Iterator[tuple[bytes, str]]:
        for (name, _), since in self._waiting.items():
            if time.monotonic() - since >= _SLOW:
                yield name, "unanswered"


def lines(rows: list[dict[str, Any]]) -> list[str]:
    """Return the rows for standard error, one for each name."""
    reasons: dict[str, str] = {}
    for row in rows:
        reasons.setdefault(row["name"], FAILURES[row["reason"]])
    width = min(max(map(len, reasons), default=0), 50)
    shown = [f"  {name:{width}}  {reason}" for name, reason in list(reasons.items())[:SHOWN]]
    if len(reasons) > SHOWN:
        shown.append(f"  and {len(reasons) - SHOWN} more: see --report FILE")
    return ["allowed, but a lookup failed:", *shown] if shown else []


def _reason(response: ResponseEvent, view: View | None) -> str | None:
    if response.cause in _REFUSALS:
        return None
    if response.rcode not in (0, NXDOMAIN):
        return _CAUSES.get(response.cause, "upstream")
    # The proxy removes these only for public names. Block lists answer with 0.0.0.0, and mean no address.
    name = response.name or names.ROOT
    removed = [address for address in response.not_learned if is_loopback(address) and any(address)]
    if removed and view is not None and view.is_under_resolve(name):
        removed = [address for address in removed if not is_verdict(address)]
    if removed and names.is_public(name):
        return "loopback"
    return "firewall" if response.held >= _TOO_LATE else None
