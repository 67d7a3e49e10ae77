"""Two caches of answers. Both are asked after the policy has allowed the name, and keep servers apart.

    query -> packet cache    by the octets of the query (proxy/ready.py): the reply is sent as it is
          -> answer cache    by question, flags and EDNS: judged and learned for this client, like an answer
                             of a server. The reply goes into the packet cache
          -> flight          else a server is asked, and the answer cache keeps its answer

*The packet cache* belongs to one endpoint. A reply in it may leave only while all its addresses are in the
sets of the endpoint. So opened.py empties the packet cache of an endpoint before one of its addresses leaves
a set, and new rules empty all of them. The TTL in a reply is the rest that the answer will have some seconds
later. So a reply can be sent unchanged until then, and no TTL is ever too long. Then the reply gets a
new TTL. This goes on until LAST seconds are left of the answer. An answer with a short TTL is not due for a
refresh by then. Until it is, its reply is made anew from the answer cache once a second.

*The answer cache* serves all endpoints. Its TTLs count down. An answer stays after its TTL, and clients get
this *stale* answer if no server answers (RFC 8767). An answer that is asked for in the last tenth of its
TTL, or when it has left the packet caches, is refreshed: a server is asked, once, and nobody waits for it.

*Bounds.* The answer cache has limits for the number of answers and for their octets. Each answer belongs to
the endpoint that caused it. A full cache drops the oldest answers of the endpoint with the most octets, so no
client can push out the answers of all others. Endpoints are counted in SHARES groups, by a checksum of their
keys, so that this takes no memory for each of them.
"""

from __future__ import annotations

from collections import deque
from functools import lru_cache
from math import inf
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeAlias
from zlib import crc32

from dnsproxy.cache.failures import Failures
from dnsproxy.wire import message
from dnsproxy.wire.names import end_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence


OPT: Final = 11  # octets of an OPT record without options; the packet cache has no queries with others
LIFE: Final = 5.0  # seconds for which a reply is sent unchanged at least
SHARE: Final = 1 / 32  # of the rest of an answer, for which its reply is sent unchanged
LAST: Final = 7.0  # seconds that are left of an answer when it leaves the packet cache, to be refreshed
ANSWER: Final = 512  # octets of an answer and its question, on average, that the cache has room for
SHARES: Final = 256
STEP: Final = 1_000  # answers looked at in one step
STALE_TTL: Final = 30  # seconds, RFC 8767 section 4
SILENCE: Final = 30.0  # seconds for which a name that no server has answered for is not waited for
RETRY: Final = 0.8  # seconds between two questions for such a name
LONGEST_RETRY: Final = 25.0  # the same after back-off; below SILENCE, so that no client waits in between

_WITHOUT_EDNS: Final = 10  # a key without a part for EDNS is so much shorter than header and question
_SERVER: Final = 0x80  # more than the length of any label
_ENTRY = Struct("=dIB")  # when the answer came, its TTL, its share


Packet: TypeAlias = tuple[Any, ...]
"""A reply that is ready to send, as one tuple, because there is one for each name.

Four times the reply without its ID, in one or several orders of its addresses; when it needs another TTL;
when the answer ends; and the events of the query and its response, if events are recorded.
"""


PacketKey: TypeAlias = bytes | tuple[bytes, bytes]  # a canonical query; with its client's scope, if any


def at_server(server: bytes, key: bytes) -> bytes:
    """Return the key of a question at a named server. No name starts so, so no query can imitate it."""
    return bytes((_SERVER | len(server),)) + server + key


def _without_server(key: bytes) -> bytes:
    return key[1 + key[0] - _SERVER :] if key[0] > _SERVER else key


def packet_of(replies: Sequence[bytes], renew_at: float, expiry: float, events: tuple[Any, ...]) -> Packet:
    """Return the packet for up to four replies, which have their IDs."""
    if expiry - renew_at >= LAST:  # a reply near the end cannot spare a part of a second
        renew_at = _second(int(renew_at))
    return (*([each[2:] for each in replies] * 4)[:4], renew_at, expiry, events)


@lru_cache(1_024)
def _second(whole: int) -> float:
    """Return one object for all packets of a second. It stays in the processor's cache: 4 % of a query."""
    return float(whole)


def _size(packet: Packet) -> int:
    """Return how many usual packets take as much memory."""
    return 1 + sum(map(len, {*packet[:4]})) // 1_024


class Replies(dict[PacketKey, Packet]):
    """The packet cache of one endpoint. `size` counts a large packet as several."""

    __slots__ = ("size",)

    def __init__(self) -> None:
        super().__init__()
        self.size = 0

    def enter(self, query: PacketKey, packet: Packet) -> int:
        """Enter the packet for a query without its ID. Return its size."""
        size = _size(packet)
        self.size += size - (_size(self[query]) if query in self else 0)
        self[query] = packet
        return size

    def clear(self) -> None:
        """Drop all replies."""
        super().clear()
        self.size = 0


class Packets:
    """The packet caches of all endpoints, for `most` queries together, or fewer with large replies."""

    def __init__(self) -> None:
        self.most = 0
        self._entered = 0  # since all were dropped
        self._endpoints: dict[str, Replies] = {}

    def of(self, endpoint: str) -> Replies:
        """Return the packet cache of an endpoint, which is always the same object."""
        return self._endpoints.setdefault(endpoint, Replies())

    def forget(self, endpoint: str) -> None:
        """Drop the packet cache of an endpoint that was removed."""
        self._endpoints.pop(endpoint, Replies()).clear()

    def put(self, packets: Replies, query: PacketKey, packet: Packet) -> None:
        """Enter the replies to a query without its ID. If there is no room, the largest cache is emptied."""
        if self._entered >= self.most:
            self._entered = sum(each.size for each in self._endpoints.values())
            if self._entered >= self.most:
                largest = max(self._endpoints.values(), key=lambda each: each.size)
                self._entered -= largest.size
                largest.clear()
        self._entered += packets.enter(query, packet)

    def clear(self) -> None:
        """Drop all replies."""
        for packets in self._endpoints.values():
            packets.clear()
        self._entered = 0


def life_of(left: float) -> float:
    """Return for how many seconds the reply is sent unchanged to an answer that lasts for `left` seconds."""
    return max(LIFE, left * SHARE)


def renewed(packet: Packet, query: bytes, now: float) -> Packet | None:
    """Return a packet with a TTL for the next seconds; None if the answer ends too soon."""
    first, expiry, events = packet[0], packet[5], packet[6]
    left = expiry - now
    if left < LAST or events:  # they tell the TTL, too
        return None
    end = len(query) - OPT * query[11]
    life = life_of(left)
    replies = message.orders(query[:2] + first, end, int(left - life))
    orders = len({*packet[:4]})  # no more than before: the cache has counted their octets
    return packet_of(replies[:orders], now + life, expiry, events)


class Asked(Protocol):
    """What the answer cache needs of a query."""

    key: bytes
    end: int
    started: float

    @property
    def endpoint_key(self) -> str:
        """The endpoint that has asked; empty if there is none."""


class Known(NamedTuple):
    """An answer in the cache: its octets (`message.keepable`), and how long it is still fresh."""

    octets: bytes
    left: float  # seconds; below 1, the answer is stale
    due: bool  # it should be refreshed now


def _refresh_at(ttl: float) -> float:
    """Return how many seconds before its end an answer is due for a refresh."""
    return max(ttl / 10, min(LAST, ttl / 4))


class _Share:
    """The answers of some endpoints: their keys, the oldest first, and their octets."""

    __slots__ = ("keys", "octets")

    def __init__(self) -> None:
        self.keys: deque[bytes] = deque()
        self.octets = 0


class Answers:
    """The answer cache, for `most` answers. Stale ones serve for `stale` seconds after their TTL."""

    def __init__(self, most: int, *, stale: float = 86_400.0) -> None:
        self.most = most
        self.failures = Failures()
        self.octets = 0
        self._stale = stale
        self._entries: dict[bytes, bytes] = {}
        self._shares = [_Share() for _ in range(SHARES)] if most else []
        self._outdated_at = -inf  # answers to earlier questions are stale
        self._refreshed: set[bytes] = set()  # fresh answers for which a server was asked again
        self._silent: dict[bytes, tuple[float, float]] = {}  # when last asked in vain, and the next pause
        self._slept = (
            0.0  # seconds that the monotonic clock has not counted; entries have their times with it
        )

    def __len__(self) -> int:
        return len(self._entries)

    def find(self, key: bytes, now: float) -> Known | None:
        """Return the answer to a question, fresh or stale."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        came, ttl, _ = _ENTRY.unpack_from(entry)
        now += self._slept
        left = came + ttl - now if came > self._outdated_at else min(came + ttl, self._outdated_at) - now
        if left < 1 and (left + self._stale <= 0 or not self._stale):
            return None
        is_late = left < LAST or left < ttl / 10  # spares most queries the call
        due = is_late and left < _refresh_at(ttl) and key not in self._refreshed
        return Known(entry[_ENTRY.size :], left, due)

    def ready_reply(self, key: bytes, left: float) -> tuple[float, int]:
        """Return for how many seconds a fresh answer may be repeated unchanged (maybe 0), and its TTL."""
        if left >= LAST:
            life = life_of(left)
            return life, int(left - life)
        _, ttl, _ = _ENTRY.unpack_from(self._entries[key])
        return max(0.0, min(left % 1, left - _refresh_at(ttl))), int(left)

    def keep(self, query: Asked, answer: bytes, now: float) -> None:
        """Keep a server's answer to a query, if a cache may keep it and these servers still count.

        If a cache may not keep it, the former answer ends, also as a stale one. A blank answer does not end
        it: routers give these while their uplink is down.
        """
        key = query.key
        self._silent.pop(key, None)
        if not key or query.started + self._slept <= self._outdated_at:
            return
        if answer[3] & 15 == message.SERVFAIL:
            self.failures.add(key, "", now)
            return
        self.failures.discard(key)
        plain = len(_without_server(key)) == query.end - _WITHOUT_EDNS
        ttl, octets = message.keepable(answer, query.end, plain=plain)
        former = self._entries.get(key)
        if not ttl and (
            former is None or answer[2] & message.TRUNCATED or message.is_blank(answer, query.end)
        ):
            return
        self._refreshed.discard(key)
        if former is None:
            number = crc32(query.endpoint_key.encode()) % SHARES
            self._shares[number].keys.append(key)
            self._count(number, len(key))
        else:
            number = former[_ENTRY.size - 1]
            self._count(number, -len(former))
        entry = self._entries[key] = _ENTRY.pack(now + self._slept if ttl else -inf, ttl, number) + octets
        self._count(number, len(entry))
        while len(self._entries) > self.most or self.octets > self.most * ANSWER:
            self._make_room()

    def outdate(self, now: float) -> None:
        """Make all answers stale: other servers count from now on."""
        self._outdated_at = now + self._slept
        self.failures.clear()

    def age(self, seconds: float) -> None:
        """Make all answers older: the host has slept."""
        self._slept += seconds
        self.failures.clear()

    def forget(self, matches: Callable[[bytes], bool]) -> Iterator[None]:
        """Drop the answers to questions for the matching names, in steps."""
        self.failures.clear()

        def is_for_name(key: bytes) -> bool:
            question = _without_server(key)
            return matches(question[: end_of(question)])

        yield from self._drop_all(is_for_name)

    def drop_expired(self, now: float) -> Iterator[None]:
        """Drop the answers that are too old to serve even as stale ones, in steps."""
        return self._drop_all(lambda key: self.find(key, now) is None)

    def _drop_all(self, matches: Callable[[bytes], bool]) -> Iterator[None]:
        for number, key in enumerate(list(self._entries), 1):
            if matches(key):
                self._drop(key)
            if number % STEP == 0:
                yield
        for share in self._shares:
            share.keys = deque(dict.fromkeys(key for key in share.keys if key in self._entries))

    def is_silent(self, key: bytes, now: float) -> bool:
        """Tell whether servers were asked in vain a moment ago, so that no client should wait for them."""
        return key in self._silent and now - self._silent[key][0] < SILENCE

    def note_silence(self, key: bytes, now: float) -> None:
        """Note that servers were asked in vain. They may be asked again at once."""
        if not self.is_silent(key, now):
            self._silent[key] = now, 0.0

    def may_refresh(self, key: bytes, known: Known, now: float, *, back_off: bool = False) -> bool:
        """Tell whether to ask a server for an answer in use: once while it is fresh, then every RETRY s.

        With `back_off` the pauses grow: the server works, and only this name is dead.
        """
        if known.left >= 1:
            if known.due:
                self._refreshed.add(key)
            return known.due
        asked_at, pause = self._silent.get(key, (-inf, 0.0))
        if now - asked_at < (pause if back_off else min(pause, RETRY)):
            return False
        self._silent[key] = now, min(max(2 * pause, RETRY), LONGEST_RETRY) if back_off else RETRY
        return True

    def _count(self, number: int, octets: int) -> None:
        self._shares[number].octets += octets
        self.octets += octets

    def _make_room(self) -> None:
        """Drop the oldest answers of the largest share, several at once because it has to be found."""
        share = max(self._shares, key=lambda each: each.octets)
        for _ in range(min(len(share.keys), 1 + self.most // STEP)):
            self._drop(share.keys.popleft())

    def _drop(self, key: bytes) -> None:
        entry = self._entries.pop(key, None)
        self._refreshed.discard(key)
        self._silent.pop(key, None)
        if entry is not None:
            self._count(entry[_ENTRY.size - 1], -len(key) - len(entry))
