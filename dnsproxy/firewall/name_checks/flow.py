"""One TCP connection as segments. Whatever reaches the server is part of the one stream that was read.

No segment is ever held. One that comes too early is dropped, and the client sends it again. A segment that
has passed can still be lost, so its repetition has to have the same octets wherever a reader has looked.

Most acknowledgements of the server stay in the kernel, so we do not know what it has. A repetition that is
older than the history goes on without its data. A server that has the data acknowledges it, and the client
goes on. If the client keeps repeating it instead, the connection cannot continue.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.name_checks.history import History
from dnsproxy.firewall.name_checks.reader import ENDLESS, Release, UnreadableError
from dnsproxy.firewall.name_checks.segment import distance

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.firewall.name_checks.reader import Reader
    from dnsproxy.firewall.name_checks.segment import Segment

HISTORY: Final = 256 * 1024  # octets that are kept to compare repetitions; the lines of 40,000 chunks
STEPS: Final = 2500  # lines or records of one segment: enough for 64 KB in chunks of 50 octets
_STEPS_OF_A_NAME: Final = 30  # parsing a head or hello and judging its name take as long
LOOK_AHEAD: Final = 16 * 1024 * 1024  # octets of a body that may be missing; more than a window has
_REPETITIONS: Final = 3  # of the same forgotten data, after which the server surely lacks it


class ForgottenError(Exception):
    """The server lacks data that cannot be compared any more."""


class Action(Enum):
    """What happens to a packet."""

    FORWARD = auto()
    DROP = auto()
    EMPTY = auto()  # it goes on without its data
    REFUSE = auto()  # its connection is reset
    PASS_SERVER = auto()  # it goes on, and the kernel keeps the server's further packets
    PASS_BOTH = auto()  # the same for the packets of both sides
    RECALL = auto()  # it goes on, and the server's packets come to the queue again


class Flow:
    """A connection whose streams begin at the sequence numbers `start` and `server_start`."""

    def __init__(self, start: int, server_start: int) -> None:
        self.start, self.server_start = start, server_start
        self.reader: Reader | None = None  # the caller sets it before the client's first octet
        self._size = 0  # of the client's stream so far
        self._received = 0  # octets in all segments
        self._name_end = 0  # where the last name was reported
        self._heard = 0  # octets of the server
        self._answer_start = server_start  # the sequence number from which they count
        self._is_server_passed = False
        self.history = History()
        self._missed = 0, 0  # the place of the last repetition that was too old, and how often it came

    @property
    def memory(self) -> int:
        """The octets that it keeps."""
        return self.history.memory + (self.reader.buffered if self.reader else 0)

    def from_client(self, segment: Segment, admits: Callable[[bytes], bool]) -> Action:
        """Judge a segment with data. `admits` judges each new name.

        Raises UnreadableError or ForgottenError.
        """
        reader = self.reader
        assert reader is not None
        data = segment.data
        place = self._size + distance(segment.number, self.start + self._size)
        end = place + len(data)
        self._received += len(data)
        # Segments of a body may come in any order, but must not carry us around the sequence numbers.
        if place > self._size + reader.opaque or end > self._received + LOOK_AHEAD:
            return Action.DROP
        if place < self.history.floor:
            if (place, end) != (self._size - 1, self._size):  # a keep-alive probe comes again and again
                self._count_missed(place)
            return Action.EMPTY
        if place < self._size and not self.history.agrees(place, data):
            if len(data) == 1:  # the keep-alive probe of Windows has an arbitrary octet
                return Action.EMPTY
            raise UnreadableError("a retransmission differs from the original")
        questions = reader.questions
        action = self._read(reader, place, data, admits)
        self.history.keep_last(HISTORY)
        self.history.forget_before(self._size - LOOK_AHEAD)
        if reader.questions != questions:  # the answer follows what the client has received so far
            self._answer_start, self._heard = segment.acknowledged, 0
        if action is Action.FORWARD and self._is_server_passed and reader.release is not Release.SERVER:
            self._is_server_passed = False
            return Action.RECALL
        return action

    def _count_missed(self, place: int) -> None:
        last_place, times = self._missed
        times = times + 1 if place == last_place else 1
        self._missed = place, times
        if times >= _REPETITIONS:
            raise ForgottenError

    def _read(self, reader: Reader, place: int, data: bytes, admits: Callable[[bytes], bool]) -> Action:
        """Read the part of a segment that is new."""
        end, steps = place + len(data), 0
        while steps < STEPS:
            skipped = max(0, min(reader.opaque, end - self._size))
            reader.opaque -= skipped
            self._size += skipped
            if self._size >= end:
                return Action.FORWARD
            begin = self._size - place
            stop, names = reader.read(data, begin)
            self.history.add(self._size, data[begin:stop])
            self._size += stop - begin
            steps += 1 + _STEPS_OF_A_NAME * len(names)
            if names or reader.opaque == ENDLESS:
                self._name_end = self._size
            if not all(map(admits, names)):
                return Action.REFUSE
        return Action.DROP  # its retransmission goes on from here

    def from_server(self, number: int, acknowledged: int, data: bytes) -> Action:
        """Judge a segment of the server."""
        reader = self.reader
        if reader is None:
            return Action.FORWARD
        known = self._heard - distance(number, self._answer_start)
        if data and known and not self._heard and not reader.questions:
            # Either the first segment was lost, and will come again. Or the server has taken an earlier SYN
            # of this port, as it can with SYN cookies, and has read other octets than we have.
            return Action.DROP
        if 0 <= known < len(data) and self._heard < reader.ANSWER:
            reader.hear(data[known:])
            self._heard += len(data) - known
        release = reader.release
        # Until the server has acknowledged the last name, it may have been lost, and another could follow.
        if release is Release.BOTH and distance(acknowledged, self.start + self._name_end) >= 0:
            return Action.PASS_BOTH
        if release is Release.SERVER:
            self._is_server_passed = True
            return Action.PASS_SERVER
        return Action.FORWARD
