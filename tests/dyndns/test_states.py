from __future__ import annotations

import pytest
from helpers.dyndns.dyndns_world import Disk

from dnsproxy.dyndns.plan import RecordState
from dnsproxy.dyndns.states import Clocks, States

pytestmark = pytest.mark.virtual

HOST = "www.example.de"
CLOCKS = Clocks(lambda: 1000.0, lambda: 1.7e9, "boot")
SENT = RecordState(attempt_at=900.0)


async def test_a_stored_state_is_there_after_a_restart():
    disk = Disk()
    assert await States(disk, CLOCKS).save(HOST, SENT)
    states = States(disk, CLOCKS)
    await states.load([HOST])
    assert states.get(HOST) == SENT
    assert states.get("new.example.de") == RecordState()


async def test_without_a_disk_a_host_may_have_had_a_request_just_before_the_start():
    for disk in (None, Disk(broken=True)):
        states = States(disk, CLOCKS)
        await states.load([HOST])
        assert states.get(HOST) == RecordState(attempt_at=1000.0)
        assert await states.save(HOST, SENT) is (disk is None)
        assert states.get(HOST) == SENT


async def test_the_problem_of_a_disk_is_known_until_it_works_again():
    disk = Disk(broken=True)
    states = States(disk, CLOCKS)
    await states.load([])
    assert states.problem == "disk full"
    disk.broken = False
    assert await states.save(HOST, SENT)
    assert states.problem is None
