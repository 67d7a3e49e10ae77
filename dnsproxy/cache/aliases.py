"""Names that endpoints may ask for, because an answer that they were given leads there.

Some clients follow a CNAME by themselves and ask for its target. proxy/links.py says what they may do while
the answer lives.

Clients that validate DNSSEC need the keys of the zones above each name of the chain. An `Aliases` of its own
has these zones.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

ZONES: Final = 64  # that one answer can open
ANSWERS: Final = 4  # whose addresses are remembered for one target

_new_tuple = tuple.__new__  # half the time of a call of the class


class Alias(NamedTuple):
    """One CNAME target of one endpoint."""

    endpoint: str  # its key
    target: bytes
    expiry: float  # monotonic seconds
    owner: bytes  # the name that led to the target


class _Target:
    """The aliases of one target by their owners, and its last answers with their expiry, the oldest first."""

    __slots__ = ("aliases", "answers")

    def __init__(self) -> None:
        self.aliases: dict[bytes, Alias] = {}
        self.answers: dict[tuple[bytes, ...], float] = {}


class Aliases:
    """The aliases of all endpoints, `most` at once. Then the endpoint with the most loses its oldest ones.

    Each target keeps the aliases of its newest `owners`.
    """

    def __init__(self, most: int = 10_000, *, owners: int = 1) -> None:
        self._most = most
        self._most_owners = owners
        self._count = 0
        self._counts: Counter[str] = Counter()
        self._endpoints: dict[str, dict[bytes, _Target]] = {}

    def __iter__(self) -> Iterator[Alias]:
        for targets in list(self._endpoints.values()):
            for target in list(targets.values()):
                yield from list(target.aliases.values())

    def _target(self, endpoint: str, target: bytes) -> _Target | None:
        targets = self._endpoints.get(endpoint)
        return None if targets is None else targets.get(target)

    def find(self, endpoint: str, target: bytes, now: float) -> Alias | None:
        """Return the newest alias of a name that an endpoint asks for, if there is one."""
        targets = self._endpoints.get(endpoint)
        if targets is None or target not in targets:
            return None
        for alias in reversed(targets[target].aliases.values()):
            if now < alias.expiry:
                return alias
        return None

    def extend(self, endpoint: str, target: bytes, owner: bytes, expiry: float, now: float) -> bool:
        """Give an alias a new expiry. Return False, and change nothing, if it does not exist or has ended."""
        targets = self._endpoints.get(endpoint)
        if targets is None or target not in targets:
            return False
        aliases = targets[target].aliases
        if owner not in aliases or aliases[owner].expiry <= now:
            return False
        # Both move to the end of their dicts, because the oldest ones make room.
        targets[target] = targets.pop(target)
        del aliases[owner]
        aliases[owner] = _new_tuple(Alias, (endpoint, target, expiry, owner))
        return True

    def has_other_owners(self, endpoint: str, chain: tuple[bytes, ...]) -> bool:
        """Tell whether a name outside of a chain leads into it. This is cheaper than `owners`."""
        targets = self._endpoints.get(endpoint, {})
        for name in chain:
            if name in targets:
                for owner in targets[name].aliases:
                    if owner not in chain:
                        return True
        return False

    def owners(self, endpoint: str, targets: Iterable[bytes], now: float) -> list[bytes]:
        """Return the names that lead to some targets, also through other names. The nearest come first."""
        known = self._endpoints.get(endpoint, {})
        found: dict[bytes, None] = {}
        waiting = list(targets)
        for name in waiting:
            if name not in known:
                continue
            for alias in reversed(known[name].aliases.values()):
                if now < alias.expiry and alias.owner not in found:
                    found[alias.owner] = None
                    waiting.append(alias.owner)
            if len(found) >= self._most_owners:
                break
        return list(found)

    def add(self, alias: Alias) -> None:
        """Remember an alias in place of an earlier one."""
        targets = self._endpoints.setdefault(alias.endpoint, {})
        target = targets.pop(alias.target) if alias.target in targets else _Target()
        targets[alias.target] = target
        is_new = target.aliases.pop(alias.owner, None) is None
        target.aliases[alias.owner] = alias
        if len(target.aliases) > self._most_owners:
            del target.aliases[next(iter(target.aliases))]
        elif is_new:
            self._count += 1
            self._counts[alias.endpoint] += 1
            if self._count > self._most:
                self._make_room()

    def _make_room(self) -> None:
        largest = max(self._counts, key=self._counts.__getitem__)
        targets = self._endpoints[largest]
        for name in list(islice(targets, 1 + len(targets) // 100)):  # a few at once, as the search takes time
            dropped = len(targets.pop(name).aliases)
            self._count -= dropped
            self._counts[largest] -= dropped
        if not targets:
            self.forget(largest)

    def note_addresses(
        self, endpoint: str, target: bytes, addresses: tuple[bytes, ...], expiry: float
    ) -> None:
        """Remember the addresses that an endpoint has got for a name, if that is a target."""
        known = self._target(endpoint, target)
        if known is None:
            return
        known.answers.pop(addresses, None)
        known.answers[addresses] = expiry
        if len(known.answers) > ANSWERS:
            del known.answers[next(iter(known.answers))]

    def addresses(self, endpoint: str, target: bytes) -> list[tuple[float, bytes]]:
        """Return the last addresses of a target, each behind its expiry."""
        found = []
        for addresses, expiry in (self._target(endpoint, target) or _Target()).answers.items():
            found += [(expiry, address) for address in addresses]
        return found

    def forget(self, endpoint: str) -> None:
        """Drop the aliases of an endpoint that was removed."""
        self._endpoints.pop(endpoint, None)
        self._count -= self._counts.pop(endpoint, 0)

    def age(self, seconds: float) -> None:
        """Let all aliases end earlier."""
        for targets in self._endpoints.values():
            for target in targets.values():
                for owner, alias in target.aliases.items():
                    target.aliases[owner] = alias._replace(expiry=alias.expiry - seconds)
                for addresses in target.answers:
                    target.answers[addresses] -= seconds

    def restore(self, aliases: Iterable[tuple[str, bytes, float, bytes]]) -> None:
        """Take over the aliases of an earlier process. Those learned since then are newer and stay."""
        for alias in map(Alias._make, aliases):
            known = self._target(alias.endpoint, alias.target) or _Target()
            if alias.owner not in known.aliases and len(known.aliases) < self._most_owners:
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
