"""The memory for refusals: the names and connections that each endpoint was refused lately.

In audit mode these are the names and connections that its policy does not allow, although they passed.

Every refused query comes here, so it costs some lookups in dicts and a tuple, half a microsecond. Each
endpoint has a limit of its own: a client that asks for random names drives out its own entries only. The
state on disk has a row for each endpoint (`state/journal.py` takes them), so its size is limited too.
"""

from __future__ import annotations

import json
from math import inf
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, TypeVar

from dnsproxy.rules.peers import Rule
from dnsproxy.rules.policy import Grants, Verdict
from dnsproxy.util.stored import skipping_unreadable
from dnsproxy.util.tuples import new_fields_from

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping

KEPT: Final = 7 * 86_400.0  # seconds since an entry was seen last
ENTRIES: Final = 1_000  # names of an endpoint, and as many connections; up to twice as many for a while
ENDPOINTS: Final = 10_000  # with refusals; containers come and go
RETIRED: Final = 100  # removed endpoints whose entries stay, in case their names come back
LOOK: Final = 3_600.0  # seconds between two looks for old entries
STEP: Final = 1_000  # endpoints that are looked at in one step
NAMES: Final = 100  # of one address: many sites can share it
MEMO: Final = "seen/"  # begins the keys of the rows on disk; another layout needs another word

INVALID: Final = b"\x07invalid\x00"
_RULE: Final = ("policy", "path", "text", "file", "line")  # the parts of a rule that are shown
_new_entry = tuple.__new__  # half the time of a call of the class


class SeenName(NamedTuple):
    """A name that an endpoint asked for, with the last verdict. Times are monotonic seconds."""

    name: bytes
    first: float
    last: float
    times: int
    verdict: Verdict

    @property
    def audited(self) -> bool:
        """Whether the last query was answered in audit mode."""
        return self.verdict.audited


@new_fields_from("server_name")
class SeenConnection(NamedTuple):
    """A connection that an endpoint tried to make, with the names that it knew for the address.

    If a check has refused it, `server_name` is the wire name that it showed, or empty if it showed none.
    It has no other `names` then, and that one only if a lookup of it had led to the address.
    """

    address: bytes  # packed
    protocol: int  # its IANA number
    port: int  # 0 where the protocol has none
    first: float
    last: float
    times: int
    audited: bool
    names: tuple[bytes, ...]
    server_name: bytes | None = None


_K = TypeVar("_K")
_E = TypeVar("_E", SeenName, SeenConnection)


class Recent(Generic[_K, _E]):
    """The entries that were seen last, in two generations.

    Each entry enters the younger generation, also if the older one has it. When the younger one is full, it
    replaces the older one.
    """

    __slots__ = ("limit", "older", "younger")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.younger: dict[_K, _E] = {}
        self.older: dict[_K, _E] = {}

    def age(self) -> None:
        """Begin a new generation."""
        self.older, self.younger = self.younger, {}

    def entries(self) -> list[_E]:
        """Return all entries, the last one first."""
        return sorted((self.older | self.younger).values(), key=lambda entry: entry.last)[::-1]

    def forget(self, before: float) -> None:
        """Remove the entries that were seen last before a time."""
        self.younger, self.older = (
            {key: entry for key, entry in generation.items() if entry.last >= before}
            for generation in (self.younger, self.older)
        )


class Memory:
    """The entries of one endpoint. `changed`: its row on disk is older. `due`: the next look for old ones."""

    __slots__ = ("changed", "connections", "due", "names")

    def __init__(self, limit: int) -> None:
        self.changed = True
        self.due = 0.0
        self.names: Recent[bytes, SeenName] = Recent(limit)
        self.connections: Recent[tuple[object, ...], SeenConnection] = Recent(limit)


class Seen:
    """The memories of all endpoints, by key."""

    def __init__(self, entries: int = ENTRIES, endpoints: int = ENDPOINTS) -> None:
        # Tells whether a name, beside an endpoint's other ones, is noise that no policy needs.
        self.hides: Callable[[bytes, Container[bytes]], bool] = lambda _name, _others: False
        self._entries = entries
        self._endpoints = endpoints
        self._memories: dict[str, Memory] = {}
        self._retired: dict[str, None] = {}  # the oldest first
        self._gone: set[str] = set()  # endpoints whose rows have to leave the disk

    def names(self, endpoint: str, since: float = -inf) -> list[SeenName]:
        """Return the names that an endpoint asked for against its policy, the last one first.

        Names under `invalid` never exist (RFC 6761), so no policy needs them. `dnsproxy doctor` asks for one.
        """
        memory = self._memories.get(endpoint)
        entries = [] if memory is None else memory.names.entries()
        asked = {entry.name for entry in entries}
        recent = (entry for entry in entries if entry.last >= since and not entry.name.endswith(INVALID))
        return [entry for entry in recent if not self.hides(entry.name, asked)]

    def connections(self, endpoint: str) -> list[SeenConnection]:
        """Return the connections that an endpoint tried to make against its policy, the last one first."""
        memory = self._memories.get(endpoint)
        return [] if memory is None else memory.connections.entries()

    # -- from packets

    def query(self, endpoint: str, name: bytes, verdict: Verdict, now: float) -> None:
        """Remember a query that the policy does not allow."""
        memory = self._memories.get(endpoint) or self._new(endpoint)
        names = memory.names
        known = names.younger.get(name) or names.older.get(name)
        first, times = (now, 1) if known is None else (known[1], known[3] + 1)
        names.younger[name] = _new_entry(SeenName, (name, first, now, times, verdict))
        if len(names.younger) > names.limit:
            names.age()
        memory.changed = True

    def connection(
        self,
        endpoint: str,
        target: tuple[bytes, int, int],
        names: Iterable[bytes],
        now: float,
        *,
        audited: bool,
        server_name: bytes | None = None,
    ) -> None:
        """Remember a connection that the firewall refuses; `target` is its address, protocol and port.

        Each `server_name` that a check has refused there is an entry of its own.
        """
        memory = self._memories.get(endpoint) or self._new(endpoint)
        recent = memory.connections
        if server_name is not None:
            server_name = server_name.lower()
            names = (server_name,) if server_name in names else ()
        key = target if server_name is None else (*target, server_name)
        known = recent.younger.get(key) or recent.older.get(key)
        known = known or SeenConnection(*target, now, now, 0, audited, ())
        every = tuple(dict.fromkeys((*names, *known.names)))[:NAMES]
        recent.younger[key] = SeenConnection(
            *target, known.first, now, known.times + 1, audited, every, server_name
        )
        if len(recent.younger) > recent.limit:
            recent.age()
        memory.changed = True

    def forget(self, endpoint: str) -> None:
        """Drop the entries of an endpoint, also on disk."""
        if self._memories.pop(endpoint, None) is not None:
            self._gone.add(endpoint)
            if len(self._gone) > self._endpoints:  # nobody takes them: there is no state on disk
                self._gone.pop()

    def retire(self, endpoint: str, present: Container[str]) -> None:
        """Keep the entries of a removed endpoint until RETIRED others have followed it."""
        self._retired.pop(endpoint, None)
        self._retired[endpoint] = None
        if len(self._retired) > RETIRED:
            oldest = next(iter(self._retired))
            del self._retired[oldest]
            if oldest not in present:
                self.forget(oldest)

    def _new(self, endpoint: str) -> Memory:
        if len(self._memories) >= self._endpoints:
            self.forget(next(iter(self._memories)))
        memory = self._memories[endpoint] = Memory(self._entries)
        return memory

    # -- the state on disk

    def take(
        self, rows: dict[str, bytes | None], now: float, offset: float, *, whole: bool
    ) -> Iterator[None]:
        """Add the changed rows (with `whole` all) to `rows`, in bounded steps. None: the row has to go.

        `offset` is wall clock minus monotonic clock.
        """
        for number, (endpoint, memory) in enumerate(list(self._memories.items()), 1):
            if memory.changed or whole or memory.due <= now:
                self._take(rows, endpoint, memory, now, offset)
                yield
            elif number % STEP == 0:
                yield
        gone, self._gone = self._gone.difference(self._memories), set()
        rows |= dict.fromkeys((MEMO + endpoint for endpoint in gone), None)

    def _take(
        self, rows: dict[str, bytes | None], endpoint: str, memory: Memory, now: float, offset: float
    ) -> None:
        memory.names.forget(now - KEPT)
        memory.connections.forget(now - KEPT)
        memory.changed, memory.due = False, now + LOOK
        names, connections = memory.names.entries(), memory.connections.entries()
        if names or connections:
            rows[MEMO + endpoint] = _row(names, connections, offset)
        elif self._memories.get(endpoint) is memory:
            del self._memories[endpoint]
            self._gone.add(endpoint)

    def has(self, key: str) -> bool:
        """Tell whether a row on disk is of a memory."""
        return key.startswith(MEMO)

    def give_back(self, keys: Iterable[str]) -> None:
        """Count rows as changed again, since they were not written."""
        for endpoint in (key.removeprefix(MEMO) for key in keys if self.has(key)):
            if (memory := self._memories.get(endpoint)) is not None:
                memory.changed = True
            else:
                self._gone.add(endpoint)

    def restore(self, memo: Mapping[str, bytes], offset: float, now: float) -> None:
        """Take over the rows of the last process, before the first query."""
        for key in filter(self.has, memo):
            memory = self._memories[key.removeprefix(MEMO)] = Memory(self._entries)
            with skipping_unreadable(key):
                _read_row(memo[key], memory, offset, now)


def _read_row(row: bytes, memory: Memory, offset: float, now: float) -> None:
    names, connections = json.loads(row)
    for text, first, last, times, audited, reason, rule in names:
        name, found = _octets(text), None if rule is None else Rule(**rule, cnames=False)
        verdict = Verdict(False, found, reason, Grants(), cnames=False, audited=audited)
        seen = _at(first, offset, now), _at(last, offset, now)
        memory.names.older[name] = SeenName(name, *seen, times, verdict)
    for address, protocol, port, first, last, times, audited, holders, *shown in connections:
        target, known = (bytes.fromhex(address), protocol, port), tuple(map(_octets, holders))
        seen = _at(first, offset, now), _at(last, offset, now)
        server_name = _octets(shown[0]) if shown else None
        key = target if server_name is None else (*target, server_name)
        memory.connections.older[key] = SeenConnection(*target, *seen, times, audited, known, server_name)


def _row(names: Iterable[SeenName], connections: Iterable[SeenConnection], offset: float) -> bytes:
    asked = [
        (_text(each.name), each.first + offset, each.last + offset, each.times, each.verdict.audited,
         each.verdict.reason, (rule := each.verdict.rule) and {part: getattr(rule, part) for part in _RULE})
        for each in names
    ]  # fmt: skip
    tried = [
        (each.address.hex(), each.protocol, each.port, each.first + offset, each.last + offset, each.times,
         each.audited, list(map(_text, each.names)),
         *([] if each.server_name is None else [_text(each.server_name)]))
        for each in connections
    ]  # fmt: skip
    return json.dumps([asked, tried]).encode()


def _text(octets: bytes) -> str:
    return octets.decode("latin-1")


def _octets(text: str) -> bytes:
    return text.encode("latin-1")


def _at(stored: float, offset: float, now: float) -> float:
    """Return a stored time on the monotonic clock, not in the future if the wall clock was set back."""
    return min(stored - offset, now)
