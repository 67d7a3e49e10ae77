"""Mock DNS servers behind a way that is long, lossy or broken, for waits.py."""

from __future__ import annotations

import asyncio
import random
import struct
import time
import zlib
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from dnsproxy.proxy.reader import A
from dnsproxy.wire import message, offsets

if TYPE_CHECKING:
    from collections.abc import Callable

UNCACHED = 0.05  # the share of names for which a server needs 50 to 400 ms more
_RESPONSE_FLAGS, _QUESTION_POINTER, _CLASS_IN = 0x8180, 0xC00C, 1


@dataclass(frozen=True)
class Habit:
    """One upstream server, and the way to it."""

    delay: float = 0.020
    loss: float = 0.0  # of a round trip
    rcode: int = message.NOERROR
    silent_between: tuple[float, float] = (0, 0)  # shares of the measured time
    hard_names: float = 0.0  # the share of names for which it needs 1.5 s


class FarServer(asyncio.DatagramProtocol):
    """Answers by a habit. With equal seeds, the same attempt for the same name has the same fate."""

    transport: asyncio.DatagramTransport

    def __init__(self, habit: Habit, ttl: int, progress: Callable[[], float], seed: int) -> None:
        """`progress` returns the share of the measured time that has passed; it is negative before."""
        self.queries = 0
        self._habit = habit
        self._ttl = ttl
        self._progress = progress
        self._seed = seed
        self._attempts: Counter[bytes] = Counter()
        self._resolved_at: dict[bytes, float] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the socket."""
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, wire: bytes, peer: tuple[Any, ...]) -> None:
        """Drop a query, or answer it later."""
        name, end = message.read_query(wire, ())
        progress = self._progress()
        if progress >= 0:
            self.queries += 1
        self._attempts[name] += 1
        fate = random.Random(f"{self._seed} {name!r} {self._attempts[name]}")
        silent_from, silent_until = self._habit.silent_between
        if silent_from < progress < silent_until or fate.random() < self._habit.loss:
            return

        # A repeated query waits for the work that the first one has started.
        now = time.monotonic()
        resolved_at = self._resolved_at.setdefault(name, now + self._work_for(name))
        delay = self._habit.delay * fate.uniform(0.9, 1.1) + max(0, resolved_at - now)
        asyncio.get_running_loop().call_later(delay, self._send, self._reply(wire, name, end), peer)

    def _work_for(self, name: bytes) -> float:
        if b"example" not in name:  # A program tests the server with a name that it has cached.
            return 0.0
        chance = random.Random(name)
        draw = chance.random()
        if draw < self._habit.hard_names:
            return 1.5
        return chance.uniform(0.05, 0.4) if draw < self._habit.hard_names + UNCACHED else 0.0

    def _reply(self, wire: bytes, name: bytes, end: int) -> bytes:
        record = b""
        if message.qtype(wire, end) == A and not self._habit.rcode:
            address = bytes([20]) + zlib.crc32(name).to_bytes(4)[:3]
            record = struct.pack("!HHHIH", _QUESTION_POINTER, A, _CLASS_IN, self._ttl, len(address)) + address
        flags_and_counts = struct.pack("!5H", _RESPONSE_FLAGS | self._habit.rcode, 1, bool(record), 0, 0)
        return wire[offsets.ID] + flags_and_counts + wire[offsets.HEADER_SIZE : end] + record

    def _send(self, reply: bytes, peer: tuple[Any, ...]) -> None:
        if not self.transport.is_closing():
            self.transport.sendto(reply, peer)
