"""One detection of the address for all Domains, although their passes are spread over the interval."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dnsproxy.dyndns.outcomes import Found, Known, NotManaged, Search

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.dyndns.calls import Detector

KEPT: Final = 240.0  # seconds; less than the shortest interval


class SharedDetector:
    """Keeps results that had their quorum. `changed` is called when one has other addresses than before."""

    def __init__(self, detector: Detector, changed: Callable[[], None]) -> None:
        self._detector = detector
        self._changed = changed
        self._results: dict[Search, tuple[float, Found]] = {}

    async def find(self, search: Search) -> Found:
        """Return a recent result of the same search, or a new one."""
        key, now = search.knowing(()), asyncio.get_running_loop().time()
        if key in self._results and now < self._results[key][0]:
            return self._results[key][1]
        found = await self._detector.find(search)
        managed = [finding for finding in (found.ipv4, found.ipv6) if not isinstance(finding, NotManaged)]
        if all(isinstance(finding, Known) and len(finding.sources) >= search.quorum for finding in managed):
            _, before = self._results.get(key, (now, found))
            self._results[key] = now + KEPT, found
            if _addresses(before) != _addresses(found):
                self._changed()
        return found


def _addresses(found: Found) -> list[bytes]:
    return [finding.address for finding in (found.ipv4, found.ipv6) if isinstance(finding, Known)]
