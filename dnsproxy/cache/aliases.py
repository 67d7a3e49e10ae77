"""Names that endpoints may ask for, because an answer that they were given leads there.

Some clients follow a CNAME by themselves and ask for its target. A rule can allow that (`cnames`). The target
is then judged as the name that led to it, for as long as the answer lives.

Clients that validate DNSSEC need the keys of the zones above each name of the chain. An `Aliases` of its own
has these zones.
"""

from __future__ import annotations

from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

ZONES: Final = 64  # that one answer can open


class Alias(NamedTuple):
    """One CNAME target of one endpoint."""

    endpoint: str  # its key
    target: bytes
    expiry: float  # monotonic seconds
    owner: bytes  # the name that led to the target


class Aliases:
    """The aliases of all endpoints, `most` at once. Then the endpoint with the most loses its oldest ones."""

    def __init__(self, most: int = 10_000) -> None:
        self._most = most
        self._count = 0
        self._endpoints: dict[str, dict[bytes, Alias]] = {}

    def __iter__(self) -> Iterator[Alias]:
        return iter(list(chain.from_iterable(each.values() for each in self._endpoints.values())))

    def find(self, endpoint: str, target: bytes, now: float) -> Alias | None:
        """Return the alias of a name that an endpoint asks for, if there is one."""
        alias = self._endpoints.get(endpoint, {}).get(target)
        return alias if alias is not None and now < alias.expiry else None

    def add(self, alias: Alias) -> None:
        """Remember an alias in place of an earlier one."""
        theirs = self._endpoints.setdefault(alias.endpoint, {})
        self._count += theirs.pop(alias.target, None) is None
        theirs[alias.target] = alias
        if self._count > self._most:
            largest = max(self._endpoints, key=lambda endpoint: len(self._endpoints[endpoint]))
            aliases = self._endpoints[largest]
            oldest = list(islice(aliases, 1 + len(aliases) // 100))  # a few at once, as the search takes time
            for target in oldest:
                del aliases[target]
            self._count -= len(oldest)
            if not aliases:
                del self._endpoints[largest]

    def forget(self, endpoint: str) -> None:
        """Drop the aliases of an endpoint that was removed."""
        self._count -= len(self._endpoints.pop(endpoint, ()))

    def age(self, seconds: float) -> None:
        """Let all aliases end earlier."""
        for alias in self:
            self.add(alias._replace(expiry=alias.expiry - seconds))

    def restore(self, aliases: Iterable[tuple[str, bytes, float, bytes]]) -> None:
        """Take over the aliases of an earlier process. Those learned since then are newer and stay."""
        for alias in map(Alias._make, aliases):
            if alias.target not in self._endpoints.get(alias.endpoint, ()):
                self.add(alias)


def zones_above(names: Iterable[bytes]) -> Iterable[bytes]:
    """Return the names and all names above them without the root, since each can be a zone with keys."""
    found: dict[bytes, None] = {}
    for name in names:
        above = name
        while len(above) > 1 and above not in found and len(found) < ZONES:
            found[above] = None
            above = above[1 + above[0] :]
    return found
