"""Floods and stalls at a real socket. The test takes the turns of both sides, so no time matters."""

import socket
from contextlib import suppress

import pytest

from dnsproxy.proxy.transport.buffer_gauge import BufferGauge
from dnsproxy.proxy.transport.sockets import buffer_state

pytestmark = pytest.mark.network

TURN = 10  # datagrams that are read at once; the buffer holds some hundreds


class Line:
    def __init__(self, sender, reader):
        reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 200_000)
        reader.bind(("127.0.0.1", 0))
        sender.connect(reader.getsockname())
        self.sender, self.reader, self.gauge = sender, reader, BufferGauge(reader)

    def is_flooded_after(self, sent):
        for _ in range(sent):
            self.sender.send(bytes(40))
        with suppress(BlockingIOError):
            for _ in range(TURN):
                self.reader.recv(100, socket.MSG_DONTWAIT)
        return self.gauge.is_flooded()

    def dropped(self):
        return buffer_state(self.reader)[2]


@pytest.fixture
def line():
    with socket.socket(type=socket.SOCK_DGRAM) as sender, socket.socket(type=socket.SOCK_DGRAM) as reader:
        yield Line(sender, reader)


@pytest.mark.parametrize("arrivals", [[12], [50], [80, 0, 0, 0]], ids=["slow", "fast", "on a shared core"])
def test_a_flood_is_found_before_a_query_is_lost(line, arrivals):
    assert any(map(line.is_flooded_after, arrivals * 500))
    assert line.dropped() == 0


@pytest.mark.parametrize("piled_up", [300, 2000])
def test_a_busy_sender_is_no_flood_after_a_stall(line, piled_up):
    assert not any(map(line.is_flooded_after, [8, piled_up, *[8] * 500]))


def test_a_flood_that_began_during_a_stall_is_found(line):
    assert not line.is_flooded_after(2000)
    assert any(map(line.is_flooded_after, [30] * 20))


def test_each_dropped_query_is_counted_once(line):
    line.is_flooded_after(2000)
    assert line.gauge.lost == line.dropped() > 0
    line.is_flooded_after(0)
    assert line.gauge.lost == 0


def test_a_burst_that_the_buffer_can_take_is_no_flood(line):
    size = buffer_state(line.reader)[1]
    while buffer_state(line.reader)[0] < size / 2:
        assert not line.is_flooded_after(2 * TURN)


def test_a_flood_is_not_reported_again_when_it_has_ended(line):
    assert any(map(line.is_flooded_after, [50] * 500))
    assert not line.is_flooded_after(TURN)
