"""Whom the daemon takes for a flooder when an endpoint has no CPU time left."""

import asyncio
import time
from collections import deque

import pytest
from helpers.engine.checked_connections import GOOD, START, Connection, packet, table

from dnsproxy.daemon.firewall.check_queue import FLOOD, TOLERATED_LOSSES, Pump
from dnsproxy.firewall.name_checks.segment import ACK
from dnsproxy.linux.nfqueue import PREROUTING, Queued
from dnsproxy.proxy.overload.floods import Floods

PUT = b"PUT / HTTP/1.1\r\nHost: good\r\nContent-Length: 99999999\r\n\r\n"


class Kernel:
    def __init__(self, packets):
        self.waiting = deque(Queued(5300, b"", PREROUTING, 0, b"", each) for each in packets)
        self.verdicts = []

    def receive(self):
        return self.waiting.popleft() if self.waiting else None

    def decide(self, packet, *, accept, mark, replacement):
        self.verdicts.append(accept)


@pytest.mark.parametrize(
    ("first", "lost", "is_flood"),
    [(PUT, 2 * FLOOD, False), (PUT, TOLERATED_LOSSES + FLOOD, True), (GOOD[:-1], FLOOD, True)],
    ids=["the window of an upload", "an upload that does not slow down", "no name yet"],
)
async def test_an_upload_that_loses_its_window_is_no_flood(first, lost, is_flood):
    connection = Connection(known := table(), now=time.monotonic())
    connection.send(first)
    known.charge(1000)
    kernel = Kernel([packet(*connection.ends, START + len(first), 1, ACK, b"a")] * lost)
    floods, limited = Floods(), []
    floods.on_checks = lambda key, _address: limited.append(key)
    pump = Pump(kernel, 5301, known, lambda _client, _mac: connection.owner, floods)
    while len(kernel.verdicts) < lost:
        pump.on_readable()
        await asyncio.sleep(0)
    assert not any(kernel.verdicts)
    assert limited == ([connection.owner] if is_flood else [])
    assert bool(floods.recent(time.monotonic())) == is_flood
